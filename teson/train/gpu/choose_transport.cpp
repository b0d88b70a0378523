#include "teson/train/gpu/choose_transport.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <string>
#include <string_view>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/hash.h"
#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/train/gpu/nccl_transport.h"
#include "teson/train/group.h"
#include "teson/train/parallel/staged_transport.h"

namespace teson::train {
namespace {

bool is_staging_asked_for() {
  const char* const variable = std::getenv("TESON_HOST_STAGING");
  return variable != nullptr && std::string_view(variable) == "1";
}

// NCCL refuses two ranks on one GPU, unless it takes them for two hosts. That lets a machine with
// one GPU test the real library, whose transfers then go through sockets.
std::string host_for_nccl() {
  if (std::getenv("TESON_NCCL_ON_ONE_GPU") == nullptr) return host_name();
  std::string host = fmt::format("{}-{}", host_name(), ::getpid());
  ::setenv("NCCL_HOSTID", host.c_str(), /*overwrite=*/1);
  return host;
}

}  // namespace

bool prefers_nccl() {
  return !is_staging_asked_for() && cuda::NcclApi::load();
}

Result<std::unique_ptr<Transport>> choose_transport(const cuda::Gpu& gpu, Arrays& arrays,
                                                    comm::Communicator& peers,
                                                    const TransportOptions& options) {
  constexpr std::size_t pinned_elements = std::size_t{8} << 20;
  constexpr std::uint64_t wants_staging = 0;
  const bool is_asked = is_staging_asked_for();
  const auto api = cuda::NcclApi::load();
  if (!api && !is_asked) log_warning("nccl", "{}; using host staging", api.error().message);

  const std::string identity = host_for_nccl() + " " + gpu.runtime.bus_id(gpu.runtime.device);
  const std::uint64_t own = api && !is_asked ? hash64(identity) : wants_staging;
  TESON_TRY(auto gpus, gather_values(peers, own));
  std::ranges::sort(gpus);
  if (gpus.front() != wants_staging) {
    if (std::ranges::adjacent_find(gpus) == gpus.end())
      return nccl_transport(*api, gpu, peers, options);
    log_warning("nccl", "two workers share a GPU, which NCCL refuses; using host staging");
  }
  return staged_transport(peers, arrays, pinned_elements, options);
}

}  // namespace teson::train

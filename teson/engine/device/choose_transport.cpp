#include "teson/engine/device/choose_transport.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/engine/device/nccl_transport.h"
#include "teson/engine/devices.h"
#include "teson/train/group.h"
#include "teson/train/parallel/staged_transport.h"

namespace teson::engine {
namespace {

bool is_staging_asked_for() {
  const char* const variable = std::getenv("TESON_HOST_STAGING");
  return variable != nullptr && std::string_view(variable) == "1";
}

}  // namespace

bool prefers_nccl() {
  return !is_staging_asked_for() && NcclApi::load();
}

Result<std::unique_ptr<train::Transport>> choose_transport(c10::Device device,
                                                           train::Arrays& arrays,
                                                           comm::Communicator& peers,
                                                           const train::TransportOptions& options) {
  constexpr std::size_t pinned_elements = std::size_t{8} << 20;
  constexpr std::uint64_t wants_staging = 0;
  const bool is_asked = is_staging_asked_for();
  const auto api = NcclApi::load();
  if (!api && !is_asked) log_warning("nccl", "{}; using host staging", api.error().message);

  const std::uint64_t own = api && !is_asked ? hash64(device_identity(device)) : wants_staging;
  TESON_TRY(auto gpus, train::gather_values(peers, own));
  std::ranges::sort(gpus);
  if (gpus.front() != wants_staging) {
    if (std::ranges::adjacent_find(gpus) == gpus.end())
      return nccl_transport(*api, device, peers, options);
    log_warning("nccl", "two workers share a GPU, which NCCL refuses; using host staging");
  }
  return train::staged_transport(peers, arrays, pinned_elements);
}

}  // namespace teson::engine

#include "teson/cuda/claims.h"

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include <fmt/format.h>
#include <sys/socket.h>
#include <sys/un.h>

#include "teson/base/fd.h"
#include "teson/base/parse_number.h"

namespace teson::cuda {
namespace {

constexpr int sharers_max = 1024;

// Calls bind or connect with the name of a claim, among Linux's abstract sockets.
bool reach_claim(decltype(::connect)* call, const Fd& socket, std::string_view kind,
                 const std::string& thing, int others) {
  const std::string name = fmt::format("teson-{}-{}-{}", kind, thing, others);
  sockaddr_un address{.sun_family = AF_UNIX, .sun_path = {}};
  const std::size_t length = std::min(name.size(), sizeof(address.sun_path) - 1);
  std::copy_n(name.begin(), length, address.sun_path + 1);
  const auto bytes = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  return call(socket.get(), reinterpret_cast<const sockaddr*>(&address), bytes) == 0;
}

// Other processes, such as the evaluator, take no worker's place, and prefer the last GPU. Claims
// go by bus id, since runs may number their visible GPUs differently.
int choose_gpu(const Runtime& runtime, int count) {
  const char* const text = std::getenv("TESON_WORKER_RANK");
  const auto rank = parse_number<std::uint16_t>(text != nullptr ? text : "");
  const int first = rank ? *rank % count : count - 1;
  const auto name_of = [&](int i) { return runtime.bus_id((first + i) % count); };
  return (first + take_least_used(rank ? "gpu" : "gpu-guest", count, name_of)) % count;
}

}  // namespace

Result<Runtime> claim_gpu() {
  TESON_TRY(Runtime gpu, Runtime::load());
  int count = 0;
  const int status = gpu.get_device_count(&count);
  if (status != 0 || count == 0)
    return fail(ErrorKind::invalid, status != 0 ? gpu.get_error_string(status) : "none is visible");
  // On ROCm this setting is not needed for determinism, and only shrinks the workspace.
  if (gpu.is_hip) ::unsetenv("CUBLAS_WORKSPACE_CONFIG");
  static const int number = choose_gpu(gpu, count);
  gpu.device = number;
  if (const int selected = gpu.set_device(number); selected != 0)
    return fail(ErrorKind::failed,
                fmt::format("GPU {}: {}", number, gpu.get_error_string(selected)));
  return gpu;
}

int workers_on(const Runtime& gpu) {
  const std::string name = gpu.bus_id(gpu.device);
  const Fd socket(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  int workers = 0;
  for (int others = 0; others < sharers_max; ++others)
    workers += reach_claim(::connect, socket, "gpu", name, others) ? 1 : 0;
  return std::max(workers, 1);
}

// A name among Linux's abstract sockets is free again as soon as its process is gone.
int take_least_used(std::string_view kind, int count,
                    const std::function<std::string(int)>& name_of) {
  for (int others = 0; others < sharers_max; ++others) {
    for (int number = 0; number < count; ++number) {
      const std::string name = name_of ? name_of(number) : std::to_string(number);
      Fd socket(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
      if (!reach_claim(::bind, socket, kind, name, others)) continue;
      (void)socket.release();  // for the life of the process
      return number;
    }
  }
  return 0;
}

}  // namespace teson::cuda

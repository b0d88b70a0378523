#include "apps/worker/admission.h"

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>

#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>
#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/parse_number.h"
#include "teson/base/thread.h"
#include "teson/cuda/nccl_api.h"
#include "teson/engine/devices.h"
#include "teson/plan/device.h"
#include "teson/plan/gpu_acceptance.h"

namespace teson::apps {
namespace {

// Multiplying by a triangle of ones gives running sums. They are small integers, and so are exact
// in any order of addition.
std::int64_t wrong_elements_of_matmul(c10::Device device) {
  constexpr std::int64_t size = 256;
  const at::Tensor left = at::arange(size * size).remainder(13).view({size, size}).to(at::kFloat);
  const at::Tensor found = left.to(device).mm(at::ones({size, size}).triu().to(device)).cpu();
  return found.ne(left.cumsum(1)).sum().item<std::int64_t>();
}

// The best of several rounds counts, since another process may be using the GPU.
double copied_bytes_per_s(const at::Tensor& from, const at::Tensor& to) {
  Duration best = Duration::max();
  for (int round = 0; round < 5; ++round) {
    const Instant began = now();
    to.copy_(from);
    (void)to[0].cpu();  // waits for the copy
    best = std::min(best, now() - began);
  }
  return static_cast<double>(to.nbytes()) / to_seconds(best);
}

Result<void> check_gpu(c10::Device device) {
  const c10::DeviceGuard guard(device);
  plan::GpuMeasurement gpu{.name = engine::device_class(device),
                           .wrong_elements = wrong_elements_of_matmul(device)};
  // Only known products have a limit, and their caches hold less than these 256 MiB.
  const std::int64_t elements = plan::find_product(gpu.name) != nullptr ? 64 << 20 : 1 << 16;
  const at::Tensor first = at::empty({elements}, at::device(device).dtype(at::kFloat));
  gpu.host_bytes_per_s = copied_bytes_per_s(at::ones({elements}), first);
  gpu.memory_bytes_per_s = 2 * copied_bytes_per_s(first, at::empty({elements}, first.options()));
  return plan::accept_gpu(gpu);
}

Result<void> check_gpus(int wanted) {
  TESON_TRY(const c10::Device any, engine::take_device({.device = job::DeviceKind::cuda}));
  const c10::DeviceIndex count = c10::impl::VirtualGuardImpl(any.type()).deviceCount();
  int usable = 0;
  for (c10::DeviceIndex number = 0; number < count; ++number) {
    Result<void> checked;
    try {
      checked = check_gpu({any.type(), number});
    } catch (const c10::Error& error) {
      const std::string_view text = error.what_without_backtrace();
      if (text.find("out of memory") != std::string_view::npos) continue;  // another job fills it
      checked = fail(ErrorKind::failed, std::string(text.substr(0, text.find('\n'))));
    }
    if (!checked) return fail(checked.error().in(fmt::format("GPU {}", int{number})));
    ++usable;
  }
  if (usable >= wanted) return {};
  return fail(ErrorKind::failed,
              fmt::format("expected {} GPUs, found {}{}", wanted, int{count},
                          usable < count ? fmt::format(", {} of them full", count - usable) : ""));
}

Result<void> open_nccl() {
  using cuda::NcclApi;
  TESON_TRY(const c10::Device device, engine::take_device({.device = job::DeviceKind::cuda}));
  TESON_TRY(const NcclApi api, NcclApi::load());
  const c10::DeviceGuard guard(device);
  NcclApi::Id id;
  NcclApi::Config config;
  void* comm = nullptr;
  int state = api.get_unique_id(&id);
  if (state == NcclApi::success) state = api.comm_init_rank_config(&comm, 1, id, 0, &config);
  while (state == NcclApi::in_progress) {
    sleep_for(std::chrono::milliseconds(1));
    if (const int asked = api.comm_get_async_error(comm, &state); asked != NcclApi::success)
      state = asked;
  }
  if (comm != nullptr) (void)api.comm_abort(comm);
  if (state == NcclApi::success) return {};
  return fail(ErrorKind::failed, fmt::format("{}: {}", api.name(), api.get_error_string(state)));
}

// A script may bring a torch that can use these GPUs.
bool is_fault_of_libtorch(const Error& error) {
  const auto has = [&](const char* part) { return error.message.find(part) != std::string::npos; };
  return has("needs driver") || has("no kernel image") || has("invalid device function") ||
         (has("for CPUs only") && std::getenv("TESON_DEVICE_PLUGIN") == nullptr);
}

// The agent reads the last line.
int status_of_check(const Result<void>& checked) {
  if (!checked) fmt::print(stderr, "{}\n", checked.error().message);
  return checked ? 0 : 1;
}

}  // namespace

int run_admission(const std::string& gpus) {
  const auto checked = check_gpus(parse_number<int>(gpus).value_or(1));
  if (!checked && is_fault_of_libtorch(checked.error())) return status_of_check(checked);
  fmt::print("admission: {}\n", checked ? "healthy" : "faulty: " + checked.error().message);
  std::fflush(stdout);  // a faulty GPU may crash the exit
  return 0;
}

int run_open_nccl() {
  return status_of_check(open_nccl());
}

}  // namespace teson::apps

#include "teson/engine/torch_backend.h"

#include <functional>
#include <optional>
#include <string>
#include <utility>

#include <ATen/TensorOperators.h>
#include <ATen/Version.h>
#include <ATen/core/grad_mode.h>
#include <fmt/format.h>
#include <torch/version.h>

#include "teson/base/counted.h"
#include "teson/base/processor.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/device_backend.h"
#include "teson/engine/device/torch_calls.h"
#include "teson/engine/devices.h"
#include "teson/engine/torch_error.h"
#include "teson/graph/parallel_for.h"

namespace teson::engine {
namespace {

// Of our own operations and their order. Raise it with every change that gives other bits.
constexpr int arithmetic_version = 8;

// What libtorch chooses its GEMM kernels by, besides the vector instructions that it names itself.
std::string processor_class([[maybe_unused]] job::Compute compute) {
  std::string text;
#if defined(__x86_64__)
  if (__builtin_cpu_is("amd")) text += " of AMD";
  if (compute != job::Compute::bf16) return text;
  if (has_bf16_tiles()) {
    text += " with libtorch's AMX kernels";
  } else if (__builtin_cpu_supports("avx512bf16")) {
    text += " with bf16";
  }
#endif
  return text;
}

}  // namespace

Result<std::unique_ptr<train::Backend>> torch_backend(const job::Config& config,
                                                      c10::Device device) {
  if (!device.is_cpu()) {
    std::optional<train::ArrayKernels> fused;
    if (config.train.fuses()) {
      TESON_TRY(fused, train::ArrayKernels::load(gpu_of(device)));
    }
    return device_backend(fmt::format("arithmetic {}, {}{}", arithmetic_version,
                                      device_class(device), fused ? ", fused kernels" : ""),
                          device, config.batch.microbatches, std::move(fused));
  }
  const int threads = config.train.threads;
  return train::host_backend(
      fmt::format("arithmetic {}, libtorch {}, {}{}, {}", arithmetic_version, TORCH_VERSION,
                  at::get_cpu_capability(), processor_class(config.train.compute),
                  counted(threads, "thread")),
      {.parallel_for = [](auto count, const auto& work) { graph::parallel_for(count, 1, work); },
       .orthogonalize = std::bind_front(orthogonalize, device)});
}

// The Newton-Schulz iteration, with the coefficients of Jordan et al. That of the hooks route
// (python/teson/training/engine.py) scales before a product, and so has other bits.
Result<void> orthogonalize(c10::Device device, float* matrix, std::int64_t rows,
                           std::int64_t columns) {
  try {
    const at::NoGradGuard no_gradients;
    const at::Tensor place = tensor_at(device, matrix, {rows, columns});
    at::Tensor x = rows > columns ? place.t() : place;
    x = x / x.norm().clamp_min(1e-7);
    for (int i = 0; i < 5; ++i) {
      const at::Tensor square = x.matmul(x.t());
      x = 3.4445 * x + (-4.7750 * square + 2.0315 * square.matmul(square)).matmul(x);
    }
    place.copy_(rows > columns ? x.t() : x);
    return {};
  } catch (const std::exception& error) {
    return from_torch("Muon's step", error);
  }
}

}  // namespace teson::engine

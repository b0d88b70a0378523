#include "python/engines/script_gpu_arrays.h"

#include <cstdint>
#include <optional>
#include <string>

#include "teson/base/log.h"
#include "teson/cuda/claims.h"
#include "teson/train/gpu/gpu_arrays.h"

namespace teson::python {

Result<std::unique_ptr<train::Arrays>> script_gpu_arrays(const cuda::TorchCalls& torch) {
  // The size of the model is not known yet; this one has the largest workspace.
  constexpr std::int64_t elements = std::int64_t{1} << 30;
  TESON_TRY(const cuda::Runtime runtime, cuda::claim_gpu());
  const cuda::Gpu gpu{runtime, torch};
  // A script needs only sums and digests, which have the same bits unfused.
  const auto fused = train::ArrayKernels::load(gpu);
  if (fused) return std::make_unique<train::GpuArrays>(gpu, elements, *fused);
  const std::string& why = fused.error().message;
  log_warning("worker", "{}", why.substr(0, why.rfind(';')));
  return std::make_unique<train::GpuArrays>(gpu, elements, std::nullopt);
}

}  // namespace teson::python

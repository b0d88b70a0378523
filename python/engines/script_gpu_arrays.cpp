#include "python/engines/script_gpu_arrays.h"

#include <cstdint>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>

#include "teson/base/log.h"
#include "teson/cuda/claims.h"
#include "teson/train/gpu/gpu_arrays.h"

namespace teson::python {
namespace {

class ScriptGpuArrays final : public train::GpuArrays {
 public:
  using GpuArrays::GpuArrays;
  using Blocks = std::span<const train::FlatBlock>;

  void square_sums(Blocks, const float*, std::span<double>) override { refuse(); }
  void update(Blocks, const train::AdamWStep&, float*, const float*, float*, float*) override {
    refuse();
  }
  void update(Blocks, const train::SgdStep&, float*, const float*, float*) override { refuse(); }
  Result<void> update(std::int64_t, std::int64_t, const train::MuonStep&, float*, const float*,
                      float*) override {
    refuse();
  }
  void average(Blocks, const float*, float, float*) override { refuse(); }

 private:
  [[noreturn]] static void refuse() { throw std::logic_error("a script has its own optimizer"); }
};

}  // namespace

Result<std::unique_ptr<train::Arrays>> script_gpu_arrays(const cuda::TorchCalls& torch) {
  // The size of the model is not known yet; this one has the largest workspace.
  constexpr std::int64_t elements = std::int64_t{1} << 30;
  TESON_TRY(const cuda::Runtime runtime, cuda::claim_gpu());
  const cuda::Gpu gpu{runtime, torch};
  // A script needs only sums and digests, which have the same bits unfused.
  const auto fused = train::ArrayKernels::load(gpu);
  if (fused) return std::make_unique<ScriptGpuArrays>(gpu, elements, *fused);
  const std::string& why = fused.error().message;
  log_warning("worker", "{}", why.substr(0, why.rfind(';')));
  return std::make_unique<ScriptGpuArrays>(gpu, elements, std::nullopt);
}

}  // namespace teson::python

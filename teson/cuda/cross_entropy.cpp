#include "teson/cuda/cross_entropy.h"

#include <utility>

namespace teson::cuda {
namespace {

constexpr int threads_per_row = 512;  // as in cross_entropy.cu

}  // namespace

CrossEntropy::CrossEntropy(KernelModule module)
    : module_(std::move(module)),
      losses_(module_.function("token_losses")),
      gradients_(module_.function("logit_gradients")) {}

Result<CrossEntropy> CrossEntropy::load(const Runtime& gpu) {
  try {
    TESON_TRY(KernelModule module, KernelModule::load(gpu, cross_entropy_source));
    return CrossEntropy(std::move(module));
  } catch (const DeviceError& error) {
    return fail(ErrorKind::failed, error.what());
  }
}

void CrossEntropy::losses(const Logits& logits, float* losses, Stream stream) const {
  module_.call(stream, losses_, logits.rows, threads_per_row, logits, losses);
}

void CrossEntropy::gradients(const Logits& logits, const float* scales, std::uint16_t* gradients,
                             Stream stream) const {
  module_.call(stream, gradients_, logits.rows, threads_per_row, logits, scales, gradients);
}

}  // namespace teson::cuda

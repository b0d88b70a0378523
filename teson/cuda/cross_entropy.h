#pragma once

#include <cstdint>
#include <string_view>

#include "teson/base/error.h"
#include "teson/cuda/kernel_module.h"

namespace teson::cuda {

/// The text of cross_entropy.cu.
extern const std::string_view cross_entropy_source;

/// Arrays on the device. cross_entropy.cu and python/teson/common/kernels repeat this struct.
struct Logits {
  const std::uint16_t* values = nullptr;  ///< dense bf16 [rows, columns], aligned to 16 bytes
  const std::int64_t* targets = nullptr;  ///< a column or `ignored`; any other fails an assert
  /// `losses` writes these for each row, and `gradients` reads them.
  float *maxima = nullptr, *log_sums = nullptr;
  std::int64_t rows = 0, columns = 0, ignored = 0;
};

/// The cross entropy of a script's logits. It is computed in fp32, as PyTorch's is after
/// `logits.float()`, but each pass reads the logits once and makes no fp32 copy of them.
/// Both passes are queued on the stream, and throw what the driver refuses.
class CrossEntropy {
 public:
  static Result<CrossEntropy> load(const Runtime& gpu);

  /// Writes one loss for each row.
  void losses(const Logits& logits, float* losses, Stream stream) const;
  /// `scales` has the gradient of each loss. `gradients` is laid out as the logits are.
  void gradients(const Logits& logits, const float* scales, std::uint16_t* gradients,
                 Stream stream) const;

 private:
  explicit CrossEntropy(KernelModule module);

  KernelModule module_;
  void *losses_, *gradients_;
};

}  // namespace teson::cuda

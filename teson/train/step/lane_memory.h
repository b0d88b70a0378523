#pragma once

#include "teson/train/arrays.h"

namespace teson::train {

/// Gradient buffers that a pass allocates itself, when it has its first gradient. Until then it can
/// use that memory for activations.
class LaneMemory {
 public:
  virtual ~LaneMemory() = default;

  /// The buffer that the latest pass writes to. If that one has been freed, a new one.
  virtual Array take() = 0;
  /// Null if there is room for one more buffer. Otherwise a copy of `buffer` in host memory, which
  /// is complete after the next take(). The caller frees `buffer` at once.
  virtual Array offload_if_full(float* buffer) = 0;
};

}  // namespace teson::train

#pragma once

#include "teson/train/arrays.h"

namespace teson::train {

/// The gradient buffers of a device that may not have room for all of them.
class LaneMemory {
 public:
  virtual ~LaneMemory() = default;

  /// Whether a pass allocates its buffer itself, when it has its first gradient. Until then it can
  /// use that memory for activations.
  virtual bool is_allocated_by_pass() const { return true; }
  /// The buffer that the latest pass writes to. If that one has been freed, a new one.
  virtual Array take() = 0;
  /// Null if there is room for one more buffer. Otherwise a copy of `buffer` in host memory, which
  /// is complete after the next take(). The caller frees `buffer` at once.
  virtual Array offload_if_full(float* buffer) = 0;
};

}  // namespace teson::train

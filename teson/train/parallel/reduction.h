#pragma once

#include <cstddef>
#include <span>

#include "teson/base/error.h"

namespace teson::train {

/// One all-reduce across replicas, which may begin while its terms are still being computed. It
/// proceeds in segments from the end of the gradient to its start, as a backward pass does. Whether
/// and when a rank releases a segment is its own choice, and changes no bit. One thread.
class Reduction {
 public:
  virtual ~Reduction() = default;

  /// Descending, down to 0: segment i is elements [cuts[i + 1], cuts[i]). The elements from the
  /// first cut on are reduced last.
  virtual std::span<const std::size_t> cuts() const = 0;
  /// This rank's terms are final in the next segment. A failure is kept for finish().
  virtual void release() = 0;
  /// Returns once no work on a device depends on a peer, so that the host may wait for the device.
  virtual void drain() {}
  /// All terms are final. Returns when the sum is complete.
  virtual Result<void> finish() = 0;
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <vector>

#include "teson/train/arrays.h"

namespace teson::train {

/// The scalars of a step that are reduced together with its gradient.
struct Totals {
  float loss = 0;     ///< summed over targets, in nats
  float stops = 0;    ///< positive if a replica asks to stop, in a job without votes
  float targets = 0;  ///< those that are not masked
  /// How many passes gave each parameter a gradient (PassResult::used). The optimizer skips one
  /// whose count is 0, as torch.optim does when `grad` is None.
  std::vector<float> uses;
  float samples = 0;  ///< in the batches of data.function
  /// Of a mixture of experts: the sum of the auxiliary losses, their number, and then the tokens of
  /// each expert of each layer.
  std::vector<float> routing{};
};

/// The layout of the buffers that are summed over lanes: a rank's shard of the gradient (a sum over
/// targets, not a mean), then the Totals. The buffers lie in the memory of Arrays.
class GradientBuffer {
 public:
  GradientBuffer(Arrays& arrays, std::size_t shard_elements, std::size_t uses,
                 std::size_t routing = 0)
      : arrays_(arrays), shard_elements_(shard_elements), uses_(uses), routing_(routing) {}

  std::size_t elements() const;
  Totals read_totals(const float* buffer) const;
  void write_totals(const Totals& totals, float* buffer) const;
  /// Writes zeros, without waiting for a device.
  void clear_totals(float* buffer) const;
  /// Makes the gradient non-finite, unless the shard is empty.
  void poison(float* buffer) const;
  /// Makes the gradient wrong, as faulty hardware would, unless the shard is empty.
  void distort(float* buffer) const;

 private:
  Arrays& arrays_;
  std::size_t shard_elements_, uses_, routing_;
};

}  // namespace teson::train

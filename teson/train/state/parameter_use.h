#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/base/error.h"

namespace teson::train {

class Group;

/// Counts how many passes of a wave gave each parameter a gradient. The counts are all-reduced with
/// the gradient, and the optimizer skips a parameter whose count is 0, as torch.optim does when
/// `grad` is None.
class ParameterUse {
 public:
  explicit ParameterUse(std::size_t parameters) : counts_(parameters) {}

  /// `used`: PassResult::used after a pass.
  void add(std::span<const std::uint8_t> used);
  /// A collective: the counts of all ranks of the group together.
  Result<std::vector<float>> sum(const Group& group) const;

 private:
  std::vector<float> counts_;
};

}  // namespace teson::train

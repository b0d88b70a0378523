#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/graph/capture.h"
#include "teson/train/frozen_weights.h"

namespace teson::model {
struct NamedParameter;
}

namespace teson::engine {

/// Fills in what a parameter begins with: its elements from `first` on, which begins a block.
using DrawValues =
    std::function<void(std::size_t parameter, std::int64_t first, std::span<float> values)>;

/// Makes a model's frozen parameters views of one flat array in the compute dtype. On the CPU it
/// has no values until a store loads them through weights(); on a device it is loaded at once.
/// Errors of libtorch and of `draw` are thrown.
class FrozenParameters {
 public:
  /// Takes those of `parameters` that are frozen, at least one. `draw` counts all of them.
  FrozenParameters(const std::vector<model::NamedParameter>& parameters, at::ScalarType compute,
                   DrawValues draw);
  FrozenParameters(const FrozenParameters&) = delete;
  FrozenParameters& operator=(const FrozenParameters&) = delete;

  const train::FlatLayout& layout() const { return weights_.layout; }
  /// Null on a device.
  const train::FrozenWeights* weights() const { return flat_.is_cpu() ? &weights_ : nullptr; }
  /// Writes the values from element `begin` on, whole blocks, to a tensor on any device.
  void copy_values(std::int64_t begin, const at::Tensor& into) const;
  /// For graph::capture. `first`: the position of the first frozen element.
  std::vector<graph::Parameter> captured(std::int64_t first) const;

 private:
  train::FrozenWeights weights_;
  DrawValues draw_;
  at::Tensor flat_;
  std::vector<at::Tensor> leaves_;    // by entry of the layout
  std::vector<std::size_t> numbers_;  // of each entry, for draw_
};

}  // namespace teson::engine

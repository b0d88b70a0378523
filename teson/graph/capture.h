#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <stdexcept>
#include <string>
#include <utility>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/graph.h"

namespace teson::graph {

/// A parameter of the model.
struct Parameter {
  std::string name;           ///< "model.layers.0.mlp.up_proj.weight"
  at::Tensor tensor;          ///< the module's own leaf
  std::int64_t position = 0;  ///< in the flat arrays of weights and gradients, in elements
  bool frozen = false;        ///< has no gradient
};

/// What a model's code meets in a capture where it changes a tensor that was made before the pass.
struct ChangesConstant : std::runtime_error {
  ChangesConstant(const std::string& what, at::Tensor changed)
      : std::runtime_error(what), tensor(std::move(changed)) {}
  at::Tensor tensor;
};

/// Runs a model once on shapes alone, and writes down the operators that libtorch calls for it:
/// those of `loss` and, with `backward`, those that add each parameter's gradient to the lane's
/// buffer. What is random draws its numbers in each run of the graph, in the same order.
///
/// `input`: of the shape and type that the graph is for; its numbers are not looked at. `loss`
/// returns a tensor of one number, the graph's only output. It runs in this thread, and sees the
/// module's parameters without memory; afterwards they are as before. Tensors that are neither
/// input nor parameter become constants, by reference.
///
/// `invalid`: the model does what cannot be written down, such as to look at a tensor's numbers.
/// The message names the operator, and the parameter that was read last before it.
Result<Graph> capture(std::span<const Parameter> parameters, const at::Tensor& input,
                      const std::function<at::Tensor(const at::Tensor& input)>& loss,
                      bool backward);

}  // namespace teson::graph

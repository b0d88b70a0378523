#pragma once

#include <cstddef>
#include <functional>

#include <ATen/core/Tensor.h>

namespace teson::engine {

class FlatParameters;

/// Runs loss.backward() on the CPU, and calls `on_final` with each entry of the layout as soon as
/// autograd adds no more to its gradient. A custom autograd function may run a nested backward
/// pass, which could add to any gradient, so a graph that has one reports nothing.
void watched_backward(const at::Tensor& loss, const FlatParameters& parameters,
                      const std::function<void(std::size_t entry)>& on_final);

}  // namespace teson::engine

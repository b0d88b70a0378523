#pragma once

#include <functional>
#include <vector>

#include <ATen/core/Tensor.h>

#include "python/engines/hooks_pass.h"
#include "teson/model/language_model.h"

namespace teson::python {

/// Python's half of the hooks route (TesonModule), in C++. Like the hooks, it reads a bucket only
/// between its gather and its drop, and opens a gradient just before its scatter.
struct ModuleStandIn {
  std::vector<model::NamedParameter> values;  ///< trained ones first
  at::ScalarType compute = at::kFloat;
  std::function<at::Tensor(const std::vector<at::Tensor>& weights, const at::Tensor& tokens)> loss;
  std::function<void(std::size_t parameter, std::int64_t first, std::span<float> into)> draw;
};

/// The result may only be used on this thread, and only until the next call on it.
Result<std::unique_ptr<train::Engine>> stand_in_engine(const job::Config& config,
                                                       ModuleStandIn module);

}  // namespace teson::python

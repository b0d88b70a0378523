#pragma once

#include <memory>

#include "teson/engine/passes/bound_model.h"

namespace teson::engine {

/// Runs a model operator by operator with libtorch's autograd: the reference for the graph.
std::unique_ptr<train::Pass> eager_pass(std::unique_ptr<BoundModel> model, c10::Device device);

}  // namespace teson::engine

#pragma once

#include <memory>

#include "teson/engine/torch_engine.h"

namespace teson::engine {

/// The graph engine on a device. The module and `parameters` stay on the CPU, where they are
/// captured; the built-in model takes no memory there. This engine has no weights() and no
/// add_gradient(): it trains through make_store(), and evaluates through evaluate_with().
std::unique_ptr<train::Engine> device_engine(const job::Config& config,
                                             std::unique_ptr<FlatParameters> parameters,
                                             LossSum loss_sum, c10::Device device);

}  // namespace teson::engine

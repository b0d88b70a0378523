#pragma once

#include <memory>

#include "teson/engine/torch_engine.h"

namespace teson::engine {

/// A model run operator by operator with libtorch's autograd: the reference for every other engine.
/// It computes where its parameters lie.
std::unique_ptr<train::Engine> eager_engine(const job::TrainSection& settings,
                                            std::unique_ptr<FlatParameters> parameters,
                                            LossSum loss_sum);

}  // namespace teson::engine

#pragma once

#include <memory>
#include <string>
#include <vector>

#include "teson/engine/torch_engine.h"

namespace teson::engine {

/// A model that is captured once for each shape of a batch, and from then on runs as a graph
/// (teson/graph). Kernels of our own take the place of libtorch's where they are quicker, so the
/// results are those of eager_engine but for rounding. A model that cannot be captured is an error
/// of the first pass, which says why.
///
/// With train.engine = "debug" the bits are those of eager_engine. A pass then ends at the first
/// operator that makes a number infinite or not a number out of finite ones, and names it.
///
/// `streams`: an evaluation holds one bucket of weights at a time.
std::unique_ptr<train::Engine> graph_engine(const job::TrainSection& settings,
                                            std::unique_ptr<FlatParameters> parameters,
                                            LossSum loss_sum, bool streams = false);

/// The pass as the model computes it.
Result<graph::Graph> capture_pass(const FlatParameters& parameters, const LossSum& loss_sum,
                                  const at::Tensor& input, bool training, graph::Target target);
/// Captures a pass and runs the compiler's passes over it.
Result<graph::Graph> compile(const job::TrainSection& settings, const FlatParameters& parameters,
                             const LossSum& loss_sum, const at::Tensor& input, bool training,
                             graph::Target target);

/// The names of the passes over the graph (graph/passes.h) that these settings leave out.
std::vector<std::string> passes_left_out(const job::TrainSection& settings);

}  // namespace teson::engine

#pragma once

#include <memory>

#include "teson/engine/passes/bound_model.h"

namespace teson::engine {

/// Captures a model once for each shape of a batch, and from then on runs it as a graph
/// (teson/graph). Kernels of our own take the place of libtorch's where they are faster, so the
/// results are those of eager_pass up to rounding. A model that cannot be captured is an error of
/// the first pass, which says why.
///
/// With train.engine = "debug" the bits are those of eager_pass. A pass then ends at the first
/// operator that makes infinity or NaN out of finite numbers, and names it.
std::unique_ptr<train::Pass> graph_pass(std::unique_ptr<BoundModel> model, c10::Device device,
                                        int microbatches);

}  // namespace teson::engine

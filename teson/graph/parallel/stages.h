#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/graph/graph.h"

namespace teson::graph {

/// Returns the nodes of one pipeline stage, with mesh::receive and mesh::send for what crosses its
/// ends. `stage_of` has all parameters by name. Between their nodes, each pass is cut where the
/// fewest bytes cross. What depends on no parameter is computed wherever it is needed. The nodes
/// stay as they are, and so do the bits. The loss of all stages but the last is 0.
///
/// It comes before the passes. `invalid` if parameters are not used in the order of their stages.
Result<Graph> cut_stage(const Graph& graph, const std::map<std::string, int>& stage_of, int stage,
                        int stages);

/// What a stage exchanges with its neighbours: ranges of a microbatch's Place::saved memory.
struct StageTransfers {
  struct Range {
    std::int64_t position = 0, bytes = 0;
  };
  std::vector<Range> activations_in, activations_out, gradients_in, gradients_out;
  std::int64_t saved_bytes = 0;
};

/// A stage as two graphs, so that other microbatches can run between them.
struct StageGraphs {
  std::optional<Graph> forward;  ///< unset in the last stage, where `backward` has both passes
  Graph backward;
  StageTransfers transfers;
};

/// Splits the result of cut_stage, after the passes.
Result<StageGraphs> split_stage(Graph stage);

}  // namespace teson::graph

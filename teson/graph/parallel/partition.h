#pragma once

#include <cstdint>
#include <map>
#include <string>

#include "teson/base/error.h"
#include "teson/graph/graph.h"
#include "teson/graph/parallel/placement.h"

namespace teson::graph {

/// How a parameter is stored under tensor parallelism: each rank has a slice of every one.
struct ParameterSplit {
  int dimension = 0;
  /// A planned one is used as it is, in a column- or row-parallel layer. Others, such as the
  /// weights of norms, are all-gathered where they are read.
  bool is_planned = false;
};

/// Returns one rank's graph for tensor or context parallelism: an SPMD partitioner in the manner of
/// GSPMD (Xu et al., 2021), over the forward and backward pass together. Each node computes the
/// value that it had before, in some Placement. An operator without a Signature gets replicated
/// operands, so what the partitioner does not know costs time but cannot make a gradient wrong.
///
/// Axis::tensor: splits spread from `parameters`, which has all of them by name. Partial sums are
/// reduce-scattered along their rows, which is sequence parallelism (Korthikanti et al., 2022).
///
/// Axis::context: splits spread from the sequence dimension of embeddings, and attention trades it
/// for heads (Jacobs et al., 2023, Ulysses). Gradients stay partial: the sharding sums them.
///
/// The graph has no Kernel and draws no random numbers. Positions of parameters are left as they
/// are. `invalid` if it cannot be split.
Result<Graph> partition(const Graph& graph, const Submesh& submesh,
                        const std::map<std::string, ParameterSplit>& parameters = {});

/// The greatest common divisor of the key/value heads of all attention; 0 without any.
std::int64_t key_value_heads(const Graph& graph);

}  // namespace teson::graph

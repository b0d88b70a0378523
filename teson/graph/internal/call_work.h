#pragma once

#include "teson/graph/graph.h"
#include "teson/plan/pass_work.h"

namespace teson::graph {

/// What a node that computes asks of a GPU. Matmuls, convolutions and attention count their FLOPs,
/// and all others the bytes of their tensors. Packed rows count as one document each.
plan::PassWork work_of(const Graph& graph, const Node& node);

/// What a GPU's kernel allocates beside its results while it runs.
std::int64_t workspace_of(const Graph& graph, const Node& node);

}  // namespace teson::graph

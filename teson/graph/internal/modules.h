#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// Fills in Node::module. Modules of C++ do not say when they run, but parameters have names: a
/// node that reads one belongs to its module, and what stands between two such nodes to the
/// innermost module that holds both. A node of the backward pass belongs where its origin does (the
/// place of a node of the forward pass, or -1).
void name_modules(Graph& graph, const std::vector<std::int64_t>& origins);

/// The name of the parameter that was read last; empty: none yet.
std::string last_parameter(const Graph& graph);

/// The first parameter that a node reads, or null.
const Storage* parameter_of(const Graph& graph, const Node& node);

}  // namespace teson::graph

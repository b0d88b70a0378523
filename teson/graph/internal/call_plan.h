#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "teson/graph/graph.h"
#include "teson/graph/memory_plan.h"

namespace teson::graph {

/// How a node is run: with its results in planned memory, if libtorch can write them there.
struct PlannedCall {
  std::size_t node = 0;
  std::optional<c10::OperatorHandle> op;  ///< none for a kernel or a collective
  /// The results are libtorch's own memory, which lives until their last use.
  bool allocates = false;
};

PlannedCall plan_call(const Graph& graph, std::size_t place);

/// What an Executor and a dry run both know before any memory is allocated.
struct CallPlan {
  explicit CallPlan(const Graph& graph);

  std::vector<PlannedCall> calls;
  std::vector<Lifetime> lives;
  MemoryPlan memory;
};

/// The argument that an operator merely copies, perhaps to another type.
std::optional<std::size_t> copied_argument(const Node& node);

}  // namespace teson::graph

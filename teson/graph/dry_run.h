#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>

#include "teson/graph/graph.h"
#include "teson/plan/pass_work.h"

namespace teson::graph {

/// What an Executor would do with a graph. It is found from shapes alone, at any size.
struct DryRun {
  std::int64_t arena_bytes = 0;
  std::int64_t allocated_bytes = 0;  ///< the peak of what operators allocate themselves
  std::int64_t constant_bytes = 0;   ///< constants and the input
  std::set<std::string> operators;   ///< as they are called: "aten::mm.out"
  plan::PassWork work;               ///< meant for Target::gpu

  /// Of the workspaces within kernels, it has only attention's.
  std::int64_t bytes() const { return arena_bytes + allocated_bytes + constant_bytes; }
};

DryRun dry_run(const Graph& graph);

/// The bytes that each block's forward pass saves for the backward pass, by the block's name.
std::map<std::string, std::int64_t> saved_bytes_by_block(const Graph& graph);

}  // namespace teson::graph

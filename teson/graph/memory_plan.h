#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// From which node to which one a storage's contents are needed, by places in Graph::nodes. Those
/// that outputs lie in are needed until the last node; those that no node writes have last < first.
struct Lifetime {
  std::int32_t first = 0;
  std::int32_t last = -1;
};

std::vector<Lifetime> lifetimes(const Graph& graph);
/// Whether the forward pass writes a storage for the backward pass.
bool spans_phases(const Graph& graph, Lifetime life);

/// The alignment of storages for Target::gpu in bytes, as of cudaMalloc.
inline constexpr std::int64_t gpu_alignment = 256;

/// Where storages lie in one block of memory. Two overlap only if no node needs both.
struct MemoryPlan {
  std::vector<std::int64_t> offsets;  ///< by storage, in bytes, multiples of 64; -1: not in it
  std::int64_t bytes = 0;             ///< of the block
};

/// `wanted`: by storage, whether it is to lie in the block.
MemoryPlan plan_memory(const Graph& graph, std::span<const Lifetime> lifetimes,
                       const std::vector<bool>& wanted);

}  // namespace teson::graph

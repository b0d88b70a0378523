#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// How the ranks that run a graph share its parameters.
struct Sharding {
  /// Bucket i is elements [cuts[i], cuts[i + 1]) of the flat arrays.
  std::vector<std::int64_t> cuts;
  /// A bucket's weights exist only while they are read. Otherwise there is a whole array, into
  /// which each bucket is gathered once.
  bool transient_weights = false;
  /// A bucket's gradient exists only until it is reduced. Otherwise there is a whole array.
  bool transient_gradients = false;
  /// Another collective starts while fewer elements than this are in flight; unset: those of the
  /// largest bucket. With 0, each is awaited at once.
  std::optional<std::int64_t> prefetch{};
  /// So many buckets at the end have no gradient.
  std::size_t frozen_buckets = 0;
};

/// Adds Collective nodes, as the last pass: their order is a schedule that sort_nodes would not
/// keep. Transient buckets become values, so the memory plan places them among the activations.
///
/// All-gathers start ahead of their use, and reduce-scatters are awaited late, so both overlap with
/// compute (Zhang et al., 2024, SimpleFSDP). Each kind is awaited in the order in which it was
/// started.
void insert_collectives(Graph& graph, const Sharding& sharding);

}  // namespace teson::graph

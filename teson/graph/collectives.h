#pragma once

#include "teson/graph/graph.h"
#include "teson/plan/sharding.h"

namespace teson::graph {

using plan::Sharding;

/// Adds the Collective nodes of a plan::BucketSchedule, as the last pass: their order is one that
/// sort_nodes would not keep. Transient buckets become values, so the memory plan places them among
/// the activations. A transient gradient is bf16 where that loses nothing.
void insert_collectives(Graph& graph, const Sharding& sharding);

}  // namespace teson::graph

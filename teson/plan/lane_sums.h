#pragma once

#include "teson/job/config.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// The gradient shards that a worker holds while no replica is missing: the partial sums of 1, 2,
/// 4, … lanes, and the sum over all replicas.
int lane_sums(const Mesh& mesh);

/// The fewest replicas that memory is planned for: cluster.min_replicas, or half of all if that has
/// its default of 1. It is all of them if survivors take over no lanes.
int planned_survivors(const job::Config& config, const Mesh& mesh);

/// The gradient shards that a survivor holds, also in the interrupted step, whose lanes are
/// scattered over the tree. It replays the quorum's deal for replicas that fail together, so
/// several failures in a row within one step can need more.
int lane_sums_in_recovery(const job::Config& config, const Mesh& mesh);

/// How many partial sums go to the host and back in a step, if the device holds `on_device`.
int offloads_per_step(int waves, int on_device);

}  // namespace teson::plan

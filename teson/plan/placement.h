#pragma once

#include <array>
#include <cstddef>
#include <string_view>

#include "teson/job/config.h"

namespace teson::plan {

/// What is cut among the workers of a replica. All else is whole at each of them.
struct Placement {
  std::string_view shared;  ///< as cluster.share has it, or "nothing"
  bool update = false;      ///< the optimizer's moments, and the summed gradient that they are for
  bool gradients = false;   ///< that of the running lane, too
  bool weights = false;     ///< a worker gathers those of others while it needs them
};

inline constexpr std::array placements = {
    Placement{.shared = "nothing"},
    Placement{.shared = "update", .update = true},
    Placement{.shared = "gradients", .update = true, .gradients = true},
    Placement{.shared = "weights", .update = true, .gradients = true, .weights = true},
};

/// The one that a run of this configuration has.
inline const Placement& placement_of(const job::Config& config) {
  if (config.cluster.sharding_degree() == 1) return placements.front();
  return placements[1 + static_cast<std::size_t>(config.cluster.share)];
}

/// Whether on so many machines each replica is on one of them. Then its workers map the same
/// memory, if they compute on processors, and send each other next to nothing.
inline bool is_near(const job::Config& config, int machines) {
  return config.cluster.replicas >= machines;
}

/// The workers of a job. Without anything shared each of them is a replica.
struct Mesh {
  Mesh(const job::Config& config, const Placement& placement)
      : shards(placement.update ? config.cluster.sharding_degree() : 1),
        replicas(config.cluster.replicas * (placement.update ? 1 : config.cluster.shards)),
        all_waves(config.batch.lanes / (placement.update ? config.cluster.shards : 1)),
        waves((all_waves + replicas - 1) / replicas) {}

  int shards;     ///< workers of a replica that share the same parameters
  int replicas;   ///< while none is missing
  int all_waves;  ///< of a step
  int waves;      ///< lanes that a worker computes in a step, of the busiest replica
};

}  // namespace teson::plan

#pragma once

namespace teson::plan {

/// Where a worker on a GPU keeps its partial sums of the gradient, each as large as its shard. No
/// bit depends on this, and the workers of a job need not agree on it.
struct SumPlacement {
  int on_device = 1;  ///< at most so many; further ones are offloaded to host memory
  int pinned = 0;     ///< how many are offloaded at once while no replica is missing
  /// The all-reduce across replicas overwrites one of them, instead of a buffer of its own.
  bool reduces_in_place = true;
};

}  // namespace teson::plan

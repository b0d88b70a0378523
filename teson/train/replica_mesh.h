#pragma once

#include "teson/train/group.h"

namespace teson::train {

/// The ranks of a replica as a grid of pipeline stages × shards × context × tensor, where the last
/// varies fastest. Each group is the line through this rank along one axis. The groups outlive it.
class ReplicaMesh {
 public:
  /// Without model parallelism, all ranks are shards.
  ReplicaMesh(const Group& all)  // NOLINT(*-explicit-*)
      : ReplicaMesh(all, all, alone(), alone(), alone()) {}
  ReplicaMesh(const Group& all, const Group& sharding, const Group& tensor, const Group& context,
              const Group& pipeline)
      : all_(&all),
        sharding_(&sharding),
        tensor_(&tensor),
        context_(&context),
        pipeline_(&pipeline) {}

  /// These take every decision together.
  const Group& all() const { return *all_; }
  /// Shards × context: the ranks that have the same parameters, and sum their gradients. A lane's
  /// context-parallel ranks are neighbours here, and so a subtree of the sum.
  const Group& sharding() const { return *sharding_; }
  const Group& tensor() const { return *tensor_; }
  const Group& context() const { return *context_; }
  const Group& pipeline() const { return *pipeline_; }

  /// The lanes that the replica computes at once, and which of them is this rank's.
  int shards() const { return sharding().size() / context().size(); }
  int shard() const { return sharding().rank() / context().size(); }
  bool is_model_parallel() const { return all().size() > shards(); }
  /// Whether a collective along any axis has failed. The ranks are then out of step on all(), too.
  bool is_broken() const;
  int later_stages() const { return pipeline().size() - 1 - pipeline().rank(); }
  /// The first of the context × tensor ranks that compute a lane in a stage.
  int first_rank(int stage, int shard) const {
    return (stage * shards() + shard) * context().size() * tensor().size();
  }

 private:
  static const Group& alone() {
    static const Group one;
    return one;
  }

  const Group *all_, *sharding_, *tensor_, *context_, *pipeline_;
};

}  // namespace teson::train

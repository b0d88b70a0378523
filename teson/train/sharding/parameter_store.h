#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/plan/sum_placement.h"
#include "teson/train/arrays.h"
#include "teson/train/engine.h"
#include "teson/train/group.h"
#include "teson/train/state/shards.h"

namespace teson::train {

/// What a ParameterStore is made for. All of it outlives the store.
struct StoreParts {
  job::Share share;
  const Group& group;
  const Engine& engine;
  Arrays& arrays;  ///< the engine's
  const Shards& shards;
  const Shards* frozen_shards = nullptr;  ///< null: every rank holds all frozen weights
  /// cluster.prefetch_mb in elements; unset: see plan::BucketSizes.
  std::optional<std::int64_t> prefetch{};
};

/// A batch and its place in a lane.
struct Microbatch {
  const data::Batch& batch;
  bool first = true;
  bool last = true;
  /// Null unless `last`. It is told of elements of the shard, not of the layout.
  GradientListener* listener = nullptr;
};

/// Holds a rank's master weights, and runs the engine's passes with the all-gathers and
/// reduce-scatters that they need. The rest of the trainer sees only this rank's shard.
///
/// Calls that return a Result are collectives of the group; after an error the process ends. One
/// thread.
class ParameterStore {
 public:
  virtual ~ParameterStore() = default;

  /// The master weights of a piece of this rank's shard, in the memory of Arrays.
  virtual float* master(const Shards::Piece& piece) const = 0;
  /// All master weights, if every rank has them in host memory; else null.
  virtual const float* replicated() const { return nullptr; }

  /// Gives this rank's master weights the model's initial values, and loads the frozen ones. Once.
  virtual Result<void> initialize() = 0;
  /// Must follow every change of master weights.
  virtual Result<void> weights_changed() = 0;
  using Visit = std::function<void(std::span<const float> values)>;
  /// Shows a parameter's master weights in host memory, chunk by chunk. This is no collective if
  /// they are replicated().
  virtual Result<void> visit(const FlatEntry& entry, const Visit& show) = 0;

  /// Runs forward and backward. After a lane's last microbatch, `shard` holds this rank's shard of
  /// the sum of all ranks' lanes, added along the lane tree.
  virtual Result<PassResult> add_gradient(const Microbatch& microbatch, float* shard) = 0;
  /// See PassKind::stage_forward.
  virtual Result<void> forward(const data::Batch& batch) = 0;
  /// Runs forward and backward, and keeps only a digest of this rank's gradient for each entry of
  /// the layout. `digests` are zero before.
  virtual Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) = 0;

  /// On a device, after a wave that has run beside no other sum: what the memory has room for.
  virtual plan::SumPlacement place_sums(const job::Config&) const { return {}; }
  /// The bytes of shared memory that count as this rank's.
  virtual std::size_t own_common_bytes() const { return 0; }
};

}  // namespace teson::train

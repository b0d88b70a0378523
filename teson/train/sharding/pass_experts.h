#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "teson/train/parallel/shard_exchange.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::train {

/// What a pass needs for expert parallelism. A store neither gathers nor reduce-scatters the bucket
/// of a parameter that stays with its owner: the pass sends tokens there, and writes the sum of the
/// gradients itself. One thread.
struct PassExperts {
  /// This rank's part of a bucket, in the memory of Arrays.
  struct Weights {
    const void* data = nullptr;
    std::size_t width = 0;  ///< bytes of an element
  };
  struct Shard {
    Weights weights;
    float* sum = nullptr;           ///< of the wave's gradients; null if that is not wanted
    std::vector<std::size_t> cuts;  ///< see Shards::cuts
  };
  using FindWeights = std::function<Weights(const Shards::Piece& piece, bool is_frozen)>;

  /// A collective of the group. Null if no parameter stays with its owner. `parts` outlives it.
  static Result<std::unique_ptr<PassExperts>> connect(const StoreParts& parts, FindWeights find);

  /// Buckets are numbered as in plan::Sharding.
  Shard shard(std::size_t bucket) const;
  /// Precedes each training pass. `shard`: see ParameterStore::add_gradient; null in a trial.
  void begin(const Microbatch& microbatch, float* shard);

  const StoreParts& parts;
  std::unique_ptr<ShardExchange> exchange;
  FindWeights find_weights;
  /// The pass calls it once a lane, for each trained bucket whose sum it has written.
  std::function<void(std::size_t bucket)> on_summed = [](std::size_t) {};

  // Of the running pass.
  bool is_first = true, is_last = true;
  float* sum = nullptr;
};

}  // namespace teson::train

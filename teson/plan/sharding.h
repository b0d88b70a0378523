#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

namespace teson::plan {

/// How the ranks that run a pass share its parameters.
struct Sharding {
  /// Bucket i is elements [cuts[i], cuts[i + 1]) of the flat arrays. Frozen elements follow the
  /// trained ones; those beyond the last cut are always present.
  std::vector<std::int64_t> cuts;
  /// A bucket's weights have memory of their own, only while they are read. Otherwise there is a
  /// whole array, into which they are gathered.
  bool transient_weights = false;
  /// A bucket's gradient exists only until it is reduced. Otherwise there is a whole array.
  bool transient_gradients = false;
  /// Another collective starts while fewer elements than this are in flight; unset: those of the
  /// largest bucket. With 0, each is awaited at once.
  std::optional<std::int64_t> prefetch{};
  /// So many buckets at the end have no gradient.
  std::size_t frozen_buckets = 0;
  /// In every rank's shard of the gradient, bucket i begins at shard_cuts[i] or later. Empty if a
  /// pass gets no such shard.
  std::vector<std::int64_t> shard_cuts{};

  std::size_t buckets() const { return cuts.size() - 1; }
  std::int64_t elements(std::size_t bucket) const { return cuts[bucket + 1] - cuts[bucket]; }
  /// Appends the buckets of the frozen weights, whose own cuts start at 0.
  void add_frozen(const std::vector<std::int64_t>& frozen_cuts) {
    const std::int64_t first = cuts.back();
    for (const std::int64_t cut : frozen_cuts) {
      if (cut == 0) continue;
      cuts.push_back(first + cut);
      ++frozen_buckets;
    }
  }
};

/// A step in the life of a sharded bucket on a device: see BucketSchedule.
enum class BucketStep : std::uint8_t {
  all_gather,
  wait_all_gather,
  reshard,        ///< ends the slot of the weights
  zero_gradient,  ///< this and the following ones are about the gradient
  reduce_scatter,
  wait_reduce_scatter,
};

}  // namespace teson::plan

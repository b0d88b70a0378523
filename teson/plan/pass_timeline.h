#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace teson::plan {

/// A stretch of compute between two points at which collectives can start, such as a block's MLP.
/// The backward pass runs the stages in reverse.
struct Stage {
  std::vector<std::int64_t> reads;  ///< the offset of each parameter that it uses
  double forward_s = 0, backward_s = 0;
  bool is_lookup = false;  ///< an embedding, whose backward pass reads no weights
};

/// What a collective costs. A worker's link carries one at a time, in the order of their starts.
struct CollectiveCosts {
  double launch_s = 0;                 ///< of compute, for each collective
  double latency_s = 0;                ///< of the link, for each collective
  double gather_s = 0, scatter_s = 0;  ///< of the link, for each parameter
  /// Shards are cut at multiples of `block` parameters, so a small bucket has fewer senders.
  std::int64_t shards = 1, block = 0;
  /// The parameters that are sent of a bucket that is only looked up; 0: all.
  std::int64_t looked_up = 0;
};

/// The collectives of one forward and backward pass.
struct PassCollectives {
  enum class Gathers : std::uint8_t {
    none,
    once,    ///< the weights stay (ZeRO-2)
    always,  ///< they are freed after use (ZeRO-3)
  };
  /// Bucket i is parameters [cuts[i], cuts[i + 1]). Those beyond the last cut are always there.
  std::span<const std::int64_t> cuts;
  std::int64_t trained = 0;  ///< buckets from this offset on have no gradient
  std::int64_t window = 0;   ///< cluster.prefetch_mb in parameters
  Gathers gathers = Gathers::always;
  bool scatters = true;
  bool on_device = false;  ///< follows BucketSchedule instead of train/sharding
};

struct PassTimeline {
  double exposed_s = 0;  ///< by which the pass takes longer than its compute
  /// The most parameters whose gathered weights, and whose unreduced gradients, exist at once.
  std::int64_t weights = 0, gradients = 0;
};

/// Replays a pass on one compute stream and one link. Pure.
PassTimeline simulate_pass(std::span<const Stage> stages, const PassCollectives& pass,
                           const CollectiveCosts& costs);

}  // namespace teson::plan

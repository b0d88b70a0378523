#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/state/sharded_state.h"
#include "teson/train/step/samples.h"

namespace teson::train {

/// What the samples of a lane were.
struct LaneSamples {
  std::int64_t samples = 0;
  std::uint64_t hash = 0;  ///< data::sample_hash over all of them, in order
};

/// Feeds a lane's microbatches to the model. The S ranks of a replica compute S neighbouring lanes
/// at once, a *wave*. Their sum is a node of the lane tree, of which each rank keeps its shard.
/// Under model parallelism, a lane is the work of several ranks.
///
/// Calls that return a Result are collectives of the group. The arguments outlive it.
class LaneRunner {
 public:
  LaneRunner(const job::BatchSection& batch, const Samples& samples, const ShardedState& state)
      : batch_(batch), samples_(samples), state_(state) {}

  struct Trial {
    std::uint64_t digest = 0;  ///< of loss and gradient; tells apart ranks that round differently
    Duration duration{};
  };
  /// Runs one microbatch twice, which also warms up kernels and connections. `invalid` if the model
  /// is nondeterministic or its loss is not finite. Whoever will compare the digest with that
  /// of ranks that have passed runs it once, and takes the duration from them as `known`.
  /// After an operator without a deterministic kernel, the digest is `unknown_digest`.
  Result<Trial> trial(Duration known = {}) const;

  struct Wave {
    Totals totals;
    std::vector<LaneSamples> lanes;
  };
  /// Writes this rank's shard of the gradient of a wave of the running step. It is a pure function
  /// of weights, seed, step and wave. Calls `on_progress` after each microbatch. During the last
  /// one, `listener` is told of final parts of `shard`.
  Result<Wave> compute(int wave, float* shard, const std::function<void()>& on_progress,
                       GradientListener* listener = nullptr) const;
  /// The passes of `compute`, for any step (counted from 0). `done` hears of each microbatch in
  /// order; only the last pipeline stage has its loss.
  using Done = std::function<void(const data::Batch& batch, const PassResult& result)>;
  Result<void> run(std::int64_t step, int wave, float* shard, const Done& done,
                   GradientListener* listener = nullptr) const;
  /// The planned samples of a lane of any step.
  LaneSamples planned(std::int64_t step, int lane) const;

 private:
  Result<std::vector<std::uint64_t>> digests_of(const data::Batch& batch) const;
  Result<std::uint64_t> digest_of_lane(std::uint64_t own) const;

  const job::BatchSection& batch_;
  const Samples& samples_;
  const ShardedState& state_;
};

}  // namespace teson::train

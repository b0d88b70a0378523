#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/state/sharded_state.h"

namespace teson::train {

/// What an update depends on, besides the gradient and the counters of the TrainingState.
struct UpdateScalars {
  double learning_rate = 0;
  float gradient_scale = 0;
  float passes = 0;
  std::vector<float> uses;  ///< as of Totals
};

/// What one committed step did.
struct StepOutcome {
  double loss = 0;           ///< mean per target, in nats; NaN if all targets are masked
  double gradient_norm = 0;  ///< of the mean gradient, before clipping
  double learning_rate = 0;
  std::int64_t tokens = 0;
  bool skipped = false;                   ///< non-finite: the step counts, the weights stay
  std::optional<UpdateScalars> update{};  ///< unless it was skipped
  std::vector<float> routing{};           ///< see Totals
};

/// How one parameter is updated.
struct UpdateRule {
  job::Method method = job::Method::adamw;
  double rate_ratio = 1;  ///< to optimizer.learning_rate
  double weight_decay = 0;
  bool decays = false;  ///< whatever its shape

  bool operator==(const UpdateRule&) const = default;
};

/// Applies optimizer.groups to each entry of the layout. A group that matches no parameter is
/// `invalid`.
Result<std::vector<UpdateRule>> update_rules(const job::OptimizerSection& optimizer,
                                             const FlatLayout& layout);

/// Clips a step's gradient and updates a rank's shard, bucket by bucket. `sum` is a GradientBuffer
/// with the sum over all lanes. Calls that return a Result are collectives of the group.
class Optimizer {
 public:
  /// The configuration and the state outlive this.
  Optimizer(const job::Config& config, ShardedState& state, std::vector<UpdateRule> rules);

  const std::vector<UpdateRule>& rules() const { return rules_; }
  /// The squared norm of each block of the whole gradient. Its bits do not depend on the mesh.
  Result<std::vector<double>> square_sums(const float* sum) const;
  /// Their total.
  Result<double> sum_of_squares(const float* sum) const;
  /// Updates the weights and counts the step; ParameterStore::weights_changed has to follow.
  /// `tokens` includes masked ones. If the loss or the norm is not finite, the step counts and the
  /// weights stay.
  Result<StepOutcome> apply(const float* sum, double sum_of_squares, std::int64_t tokens);
  /// Repeats another replica's update for a piece of one parameter, with the same bits. The
  /// counters must be those after that update. This is no collective.
  Result<void> replay(const UpdateScalars& scalars, std::size_t entry, const Shards::Piece& piece,
                      const float* gradient);

 private:
  struct Step;
  std::int64_t missed_updates(std::size_t entry) const;
  bool are_alike(const Step& step, std::size_t entry, std::size_t other) const;
  Result<void> update(const Step& step, const Shards::Piece& piece, std::size_t entry,
                      std::span<const FlatBlock> blocks);
  void balance(std::span<const FlatBlock> blocks, const float* excess, float* biases) const;

  const job::Config& config_;
  ShardedState& state_;
  std::vector<UpdateRule> rules_;
  std::vector<FlatBlock> blocks_;  ///< the state's, with the rules' choice of weight decay
  std::vector<std::size_t> entry_of_block_;
};

}  // namespace teson::train

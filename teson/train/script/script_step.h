#pragma once

#include <optional>
#include <vector>

#include "teson/base/clock.h"
#include "teson/train/script/holders.h"
#include "teson/train/script/item_values.h"
#include "teson/train/step/auditor.h"
#include "teson/train/step/gradient_reducer.h"
#include "teson/train/step/voter.h"

namespace teson::train {

/// A digest of this rank's gradient for one wave of a step.
struct GradientSample {
  int wave = 0;
  std::uint64_t digest = 0;
};

/// Makes a round that sums gradients a step of the quorum, with the lane tree, the votes and the
/// audits of Trainer. Its calls are collectives of the holders, and the arguments outlive it.
///
/// An item can be computed only while the script is in its round. So audits take place before a
/// step's lanes and after its vote, not after its update.
///
/// On a device the buffers are the script's (LaneMemory), and the all-reduce runs in place.
class ScriptStep {
 public:
  ScriptStep(ScriptReplica& replica, Membership& membership, const TrainerOptions& options,
             Holders& holders);

  /// The holders have connected.
  Result<void> begin_epoch();
  /// The replica has begun a round that is a step. If it `is_witness`, `commit` takes a sample.
  void begin(bool is_witness);
  /// The script has waited for work, which is no part of the next step's time.
  void add_waiting(Duration time) { waiting_ += time; }
  /// Whether the workers compare all their tensors in it.
  bool compares_whole() const { return replica_.state().step == 0 || voter_.follows_checkpoint(); }
  /// One attempt to commit it. Lanes that this rank has computed outlive the epoch.
  Result<quorum::Outcome> commit();
  /// Gives the script the gradient, counts the step, and reports it.
  Result<Values> apply(const quorum::Outcome& outcome);
  /// That gradient, until the next audit or step.
  const float* sum() const { return reducer_->sum(); }
  bool has_diverged() const { return has_diverged_; }  ///< the last step that had a gradient
  /// After the vote. On a device, an audit that can wait precedes the next step's lanes instead.
  Result<void> audit_if_due(bool is_last);
  /// For a follower: gives the script the leader's sum, which is in host memory.
  Result<StepMetrics> adopt_sum(const float* leaders, const Values& values);
  /// Of a witness: the first wave that this replica has computed. There is none without audits,
  /// since gradients then need not be repeatable.
  const std::optional<GradientSample>& sample() const { return sample_; }
  /// A collective of a replica that has no wave in the running step: computes one for its digest.
  Result<GradientSample> compute_sample(int wave);

  /// False after an empty step: no item is left that an audit could compute.
  bool has_unaudited_steps() const {
    return !is_empty_ && auditor_.has_unaudited_steps(holders_.epoch());
  }
  Result<void> compare_last_states();

 private:
  void prepare_buffers();
  void deal_waves();
  Result<quorum::Outcome> vote(std::uint64_t sum_digest, Duration compute_time);
  Result<void> reduce();
  Result<void> give_up_lanes();
  Result<GradientListener*> overlap_on_device(int wave);
  Result<void> compute_waves(const std::vector<int>& waves);
  job::LedgerLine ledger_of(const std::vector<std::vector<int>>& waves) const;

  ScriptReplica& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  Holders& holders_;
  LaneGradients gradients_;
  std::optional<GradientReducer> reducer_;
  std::size_t elements_ = 0;  ///< of the reducer's gradient
  Voter voter_;
  Auditor auditor_;
  bool is_dealt_ = false;  ///< in this epoch
  bool are_lanes_overwritten_ = false;
  bool has_told_of_staging_ = false;

  bool is_empty_ = false;  ///< the round is an empty step
  bool needs_sample_ = false;
  std::optional<GradientSample> sample_;
  ItemValues own_values_;
  Values values_;  ///< of the last attempt that came as far as the vote, as is the ledger
  job::LedgerLine ledger_;
  std::optional<Instant> committed_;  ///< the step before
  Instant began_{};
  Duration waiting_{};  ///< since that step
  bool has_diverged_ = false;
};

}  // namespace teson::train

#pragma once

#include <atomic>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/train/recovery/checkpointer.h"
#include "teson/train/recovery/joiner.h"
#include "teson/train/replica.h"
#include "teson/train/step/auditor.h"
#include "teson/train/step/gradient_reducer.h"
#include "teson/train/step/voter.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// The step loop of one rank: computes its lanes together with the others of its replica group,
/// reduces along the lane tree, votes, commits, applies; enters each epoch that the membership
/// announces, catches up as a learner, gives its state as a donor. `run` is called once, on a
/// thread of the caller's; the other calls come from any thread. The arithmetic and the protocol
/// are those of docs/fault_tolerance.md.
class Trainer {
 public:
  /// The replica and the membership outlive it.
  Trainer(Replica& replica, Membership& membership, TrainerOptions options);

  /// Trains, then waits in later epochs for the job's end: `aborted` once the membership is closed.
  /// Any other error is this rank's own (a damaged shard, no memory): its process should end. With
  /// a fixed membership it returns at the end of the run.
  Result<void> run();

  /// Ends the job at the next step boundary, all ranks at the same one; a checkpoint is written
  /// there.
  void request_stop() { stop_requested_ = true; }
  /// A checkpoint at the next step boundary.
  void request_checkpoint() { checkpoint_requested_ = true; }

  /// After run() has failed, and the others go on without this rank: writes the steps committed
  /// here if it spoke for the job. The others may meet the same error. Takes as long as the disk
  /// does.
  void save_committed();

 private:
  using Epoch = quorum::EpochRecord;
  Result<void> run_epoch(const quorum::StartOrder& order);
  Result<void> settle(const quorum::StartOrder& order);
  Result<void> enter(const quorum::StartOrder& order);
  Result<void> train_steps(Epoch epoch);
  Result<void> run_step(Epoch& epoch);
  Result<void> compute_waves(const Epoch& epoch, const std::vector<std::int32_t>& waves);
  Result<void> apply(const quorum::Outcome& outcome, const Epoch& epoch);
  bool wants_to_leave(const Epoch& epoch) const {
    return options_.events.wants_to_leave && options_.events.wants_to_leave(epoch);
  }
  Result<void> audit_if_due(const Epoch& epoch);
  bool is_at_end() const {
    return ended_ || replica_.state().step >= replica_.config().train.steps;
  }
  void after_step(const Epoch& epoch, bool checkpoint_wanted);
  Result<void> finish(const Epoch& epoch);
  Result<void> write_final_checkpoint(const Epoch& epoch);
  /// Of all ranks of one group; their leader does the talking.
  bool speaks_for_job() const { return column_.communicator->rank() == 0; }
  const Group& group() const { return replica_.group(); }

  Replica& replica_;
  Membership& membership_;
  TrainerOptions options_;

  // The running step, which outlives an epoch.
  LaneGradients gradients_;
  StepLedger ledger_;
  GradientReducer reducer_;
  Voter voter_;
  Auditor auditor_;
  std::int64_t step_tokens_ = 0;  ///< that the sum covers
  Instant step_began_{};
  Instant committed_{};      ///< the step before
  Duration compute_time_{};  ///< of this rank's lanes in the running step
  Duration apply_time_{};    ///< from committed_ on, until it began to compute

  Checkpointer checkpointer_;
  Joiner joiner_;
  Column column_;  ///< destroyed before the buffers of an all-reduce that it may still be running
  std::optional<Epoch> spoke_in_;  ///< of a rank that failed while it spoke for the job
  bool is_whole_ = true;           ///< no update broke off half-way
  std::optional<job::EndKind> ended_;
  std::string end_reason_;
  std::atomic<bool> stop_requested_{false};
  std::atomic<bool> checkpoint_requested_{false};
};

}  // namespace teson::train

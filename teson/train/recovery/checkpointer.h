#pragma once

#include <optional>

#include "teson/base/error.h"
#include "teson/quorum/record.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/recovery/state_loan.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// Hands a rank's state to TrainerOptions::checkpoints, and does nothing if that is null. All ranks
/// of one replica make the same calls. The arguments outlive it.
class Checkpointer {
 public:
  Checkpointer(const Participant& replica, Membership& membership, const TrainerOptions& options)
      : replica_(replica), membership_(membership), options_(options) {}

  /// Starts an asynchronous checkpoint, or reports that it was skipped. The writer may read the
  /// live state, which must not change before reclaim_state() has succeeded, or recall_state().
  void start(const quorum::EpochRecord& epoch);
  /// Waits until the writer has read the live state. If the storage stalls, the checkpoint is given
  /// up instead. The end of the epoch ends the wait.
  Result<void> reclaim_state();
  /// Gives up a checkpoint that still needs the live state.
  void recall_state();
  /// Writes the last checkpoint and waits for it.
  Result<void> write_final(const quorum::EpochRecord& epoch);
  /// Waits for a running write, and shows progress meanwhile: a replacement for this rank would
  /// wait for the same disk.
  Result<void> wait();

 private:
  Result<void> start_write(const quorum::EpochRecord& epoch, bool is_last);

  const Participant& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  std::optional<StateLoan> loan_;
};

}  // namespace teson::train

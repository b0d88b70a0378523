#pragma once

#include "teson/base/error.h"
#include "teson/quorum/record.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/replica.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// Hands a rank's state to TrainerOptions::checkpoints, and does nothing if that is null. All ranks
/// of one replica make the same calls. The arguments outlive it.
class Checkpointer {
 public:
  Checkpointer(const Replica& replica, Membership& membership, const TrainerOptions& options)
      : replica_(replica), membership_(membership), options_(options) {}

  /// Starts an asynchronous checkpoint, or reports that it was skipped.
  void start(const quorum::EpochRecord& epoch);
  /// Writes the last checkpoint and waits for it.
  Result<void> write_final(const quorum::EpochRecord& epoch);
  /// Waits for a running write, and shows progress meanwhile: a replacement for this rank would
  /// wait for the same disk.
  Result<void> wait();

 private:
  Result<void> start_write(const quorum::EpochRecord& epoch, bool is_last);

  const Replica& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
};

}  // namespace teson::train

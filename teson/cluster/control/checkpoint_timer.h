#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "teson/base/clock.h"
#include "teson/job/config.h"

namespace teson::cluster {

/// How long a checkpoint is taken to need until one has been timed.
double presumed_checkpoint_seconds(std::int64_t parameters, int shards);

/// Decides when checkpoint.interval asks for a checkpoint. For "auto" it charges a checkpoint in
/// full, as if training stood still from the step's commit to the end of the write and during the
/// validation, and waits 60 times as long. It reads no clock. One thread.
class CheckpointTimer {
 public:
  explicit CheckpointTimer(const job::Config& config);

  /// A replica has entered an epoch, so a request may have been lost with a worker. The model's
  /// size gives an estimate of the cost until a write has been timed.
  void entered(std::int64_t parameters);
  /// A step that took `seconds` was committed. Returns whether to request a checkpoint now.
  bool committed(std::int64_t step, double seconds, Instant at);
  /// A checkpoint was written or has failed, whoever asked for it.
  void ended(std::int64_t step, bool written, Instant at);

 private:
  double interval_seconds(double step_seconds) const;

  bool enabled_;
  std::optional<Duration> fixed_;
  int shards_;
  double validation_steps_;              ///< the work of one validation, in training steps
  std::optional<double> write_seconds_;  ///< expected of the next write
  std::optional<double> last_write_seconds_;
  bool pending_ = false;  ///< a request has not been answered yet
  std::optional<Instant> since_;
  /// The first commits since the last request: the checkpoint will be of one of them.
  std::map<std::int64_t, Instant> commits_;
};

}  // namespace teson::cluster

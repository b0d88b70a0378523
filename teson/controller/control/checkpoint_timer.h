#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "teson/base/clock.h"
#include "teson/controller/control/failure_rate.h"
#include "teson/job/config.h"
#include "teson/job/reports.h"

namespace teson::controller {

/// How long a checkpoint is taken to need until one has been timed.
double presumed_checkpoint_seconds(std::int64_t parameters, int shards);

/// Decides when checkpoint.interval asks for a checkpoint. For "auto" it weighs the stall of one
/// against the failure rate. The stall is the time by which the steps from the request to the end
/// of the write take longer than the steps before. It reads no clock. One thread.
class CheckpointTimer {
 public:
  /// The rate outlives it.
  CheckpointTimer(const job::Config& config, const FailureRate& rate);

  /// A replica has entered an epoch, so a request may have been lost with a worker. The model's
  /// size gives an estimate of the cost until a write has been timed.
  void entered(std::int64_t parameters);
  /// A step that took `seconds` was committed. Returns whether to request a checkpoint now.
  bool committed(std::int64_t step, double seconds, Instant at, bool is_validating = false);
  /// The same between the calls of a replicated actor, which change its state without a step.
  bool served(const job::ServiceReport& report, Instant at);
  /// A checkpoint was written or has failed, whoever asked for it. `copy_time`: until another host
  /// has it too. Returns whether to validate it, which most automatic ones come too soon for.
  bool ended(std::int64_t step, bool written, Instant at, Duration copy_time = {});
  /// As last measured.
  double stall_seconds() const { return stall_seconds_; }

 private:
  struct Commit {
    std::int64_t step = 0;
    Instant at{};  ///< on a clock that stands still while a replicated actor waits for calls
  };

  void measure_stall(Commit commit);
  double interval_seconds(bool is_validating, Instant at) const;
  double validation_interval_seconds() const;

  const FailureRate& rate_;
  bool validates_all_;
  bool enabled_;
  std::int64_t every_;
  std::optional<Duration> fixed_;
  int shards_;
  double validation_steps_;              ///< the work of one validation, in training steps
  std::optional<double> write_seconds_;  ///< expected of the next write
  std::optional<double> last_write_seconds_;
  double stall_seconds_ = 0;
  double step_seconds_ = 0;
  std::int64_t step_ = -1;
  std::optional<Commit> calm_;       ///< the first since the last write or failure
  std::optional<Commit> requested_;  ///< until the stall has been measured
  Instant validated_{};
  bool pending_ = false;  ///< a request has not been answered yet
  std::optional<Instant> since_;
  /// The first commits since the last request: the checkpoint will be of one of them.
  std::map<std::int64_t, Instant> commits_;
  Duration waited_{};  ///< for calls, in all
  std::optional<std::int64_t> calls_;
  bool has_unsaved_calls_ = false;
};

}  // namespace teson::controller

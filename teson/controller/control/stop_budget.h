#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <utility>

#include "teson/base/clock.h"
#include "teson/job/config.h"

namespace teson::controller {

/// Measures how long a run needs to stop without losing a step. It reads no clock. One thread.
class StopBudget {
 public:
  /// `notice`: how long before the end the scheduler sends SIGTERM, or zero.
  StopBudget(const job::Config& config, Duration notice) : config_(config), notice_(notice) {}

  /// The model's size stands in for the checkpoint's time until one has been written.
  void entered(std::int64_t parameters);
  void committed(std::int64_t step, double seconds, Instant at);
  void checkpoint_written(std::int64_t step, Instant at);

  /// The time of one step and one checkpoint, once both have been measured.
  std::optional<Duration> measured() const;
  /// Twice that, since a step and a checkpoint may be under way when the request comes.
  Duration needed() const;
  /// How long a stop may take. The default of cluster.grace_seconds is extended to needed() and to
  /// the scheduler's notice; any other value is a fixed limit.
  Duration grace() const;
  double longest_step_seconds() const { return longest_step_seconds_; }

 private:
  const job::Config& config_;
  Duration notice_;
  std::deque<double> step_seconds_;  ///< of the latest steps
  double longest_step_seconds_ = 0;
  std::int64_t step_ = 0;
  std::deque<std::pair<std::int64_t, Instant>> commits_;  ///< a sample of them
  double presumed_seconds_ = 0;
  std::optional<double> checkpoint_seconds_;
};

/// The grace period to ask of a scheduler, before anything has been measured. It is not
/// estimated while train.device is "auto".
Duration expected_grace(const job::Config& config);

}  // namespace teson::controller

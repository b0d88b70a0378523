#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <deque>
#include <limits>
#include <optional>

#include "teson/torchrun/stalls.h"

// Limits for hangs and slowdowns, learned from a job's earlier steps and attempts. Pure.
namespace teson::torchrun {

/// Decides when a stall counts as a hang and ends the attempt. If the limit was Tesón's own guess,
/// the next attempt gets a longer limit, so that a job that is only slow still finishes.
class HangLimit {
 public:
  enum class Hang : std::uint8_t { none, by_option, at_start, within_step };

  /// `given`: --hang-timeout; zero disables the limit. If unset, only a stall within a step is a
  /// hang. `learned`: the `step_limit` of an earlier session.
  explicit HangLimit(std::optional<Duration> given, Duration learned = {})
      : given_(given),
        rest_limit_(given),
        step_limit_(std::max<Duration>(learned, std::chrono::minutes(2))) {}

  Duration step_limit() const { return step_limit_; }

  void on_first_step(Duration since_start, double step_seconds);
  /// Checks for a hang in an attempt that has yet to make a step, and may be loading or compiling.
  /// Until a start has shown how long it takes, the given limit counts only while the ranks rest.
  /// Busy ranks have no limit at all until the run has a recorded step, since none may ever come.
  Hang judge_start(const Stalls& stalls, bool has_recorded_step);
  /// Checks for a hang after the attempt's first step. `at_stake`: the time that a needless restart
  /// would cost. Without --hang-timeout, a shorter stall is never a hang.
  Hang judge_training(const Stalls& stalls, std::int64_t furthest_step, Duration at_stake = {});

 private:
  bool is_past_given(const Stalls& stalls) const;

  const std::optional<Duration> given_;
  std::optional<Duration> rest_limit_;
  std::optional<Duration> start_limit_;
  Duration step_limit_;
  std::int64_t step_ = 0;
  /// Multiplies `step_limit_`. Doubles with each hang, until the job gets past `step_`.
  int factor_ = 1;
};

/// Detects a lasting slowdown: a median step time of more than 1.5 times the usual one.
class Slowdown {
 public:
  /// Returns the slowdown factor, once per slowdown. Each further slowdown must last twice as long
  /// to count.
  std::optional<double> on_step(double seconds);

 private:
  std::deque<double> recent_;
  double usual_ = std::numeric_limits<double>::infinity();
  double slow_seconds_ = 0;
  double patience_seconds_ = 30;
};

}  // namespace teson::torchrun

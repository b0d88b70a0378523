#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <deque>
#include <limits>
#include <optional>

#include "teson/cluster/torchrun/stalls.h"

// What the earlier attempts of a job tell about how long a wait may be. Pure.
namespace teson::cluster::torchrun {

/// Decides when a stall ends an attempt. Where the limit is our own guess, the next attempt gets a
/// longer one, so that what is only slow finishes.
class HangLimit {
 public:
  enum class Hang : std::uint8_t { none, by_option, at_start, within_step };

  /// `given`: --hang-timeout, of which zero means never. Unset: only within a step.
  /// `learned`: the `step_limit` of an earlier session.
  explicit HangLimit(std::optional<Duration> given, Duration learned = {})
      : given_(given), step_limit_(std::max<Duration>(learned, std::chrono::minutes(2))) {}

  Duration step_limit() const { return step_limit_; }

  void on_first_step(Duration since_start, double step_seconds);
  /// For a restart that has yet to make a step, and may be loading or compiling.
  Hang judge_start(const Stalls& stalls);
  /// `at_stake`: what a wrong guess would cost, and so the least that it waits.
  Hang judge_training(const Stalls& stalls, std::int64_t furthest_step, Duration at_stake = {});

 private:
  bool is_past_given(const Stalls& stalls) const;

  const std::optional<Duration> given_;
  std::optional<Duration> start_limit_;
  Duration step_limit_;
  std::int64_t step_ = 0;
  int factor_ = 1;  ///< of that limit, until the job gets past that step
};

/// Notices that steps take 1.5 times as long as they did, and stay so.
class Slowdown {
 public:
  /// Returns by how much, once for each slowdown. Each further one must last longer to count.
  std::optional<double> on_step(double seconds);

 private:
  std::deque<double> recent_;
  double usual_ = std::numeric_limits<double>::infinity();
  double slow_seconds_ = 0;
  double patience_seconds_ = 30;
};

}  // namespace teson::cluster::torchrun

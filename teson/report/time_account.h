#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

namespace teson::report {

/// docs/guides/operations.md defines each. Those from `detection` on are lost to failures.
enum class TimePart : std::uint8_t {
  useful_steps,
  startup,
  checkpoints,
  shutdown,
  waiting_for_calls,
  detection,
  restarts,
  waiting_for_hosts,
  repeated_steps,
  fewer_replicas,
};

/// Gives each second of a run to exactly one part. A run alternates between stretches of training
/// and waits. It knows only the ends of a stretch, so it takes its steps to be equally long.
/// Times are seconds of the run, and do not decrease from call to call.
class TimeAccount {
 public:
  /// A stretch begins after `step`, and any later steps are lost.
  void train(double at, std::int64_t step);
  /// Ends the stretch, if there is one. Its last step was `step`, at `step_end`, and the time since
  /// then is `rest`. What it took beyond the usual pace is `slowdown`, if it was disturbed.
  void stop(double step_end, std::int64_t step, TimePart rest, std::optional<TimePart> slowdown);
  /// Unless the job trains, the time from now on is this part.
  void wait(double at, TimePart part);
  void saved(std::int64_t step, double stall_seconds) { stalls_[step] += stall_seconds; }
  /// A replicated actor was serving at `at`, and had waited so long for calls since the last time.
  void served(double at, double waiting_seconds);

  const std::map<TimePart, double>& parts() const { return parts_; }
  double seconds_lost() const;
  std::int64_t steps_lost() const { return steps_lost_; }
  /// The useful share of the time that was not spent waiting for calls; unset if no step was seen,
  /// or none is left.
  std::optional<double> goodput() const;

 private:
  struct Stretch {
    std::int64_t base = 0, last = 0;  ///< the step before it, and its last one
    double step_seconds = 0;
  };
  /// Returns the time since the last call, less the waiting for calls, and less the stalls of
  /// checkpoints before `step`.
  double advance(double at, std::int64_t step);

  std::map<TimePart, double> parts_;
  double counted_ = 0;
  TimePart waiting_ = TimePart::startup;
  std::optional<std::int64_t> base_;       ///< of the open stretch
  std::vector<Stretch> useful_;            ///< in the order of their steps
  std::map<std::int64_t, double> stalls_;  ///< by step; not counted yet
  std::optional<double> usual_step_seconds_;
  std::int64_t steps_lost_ = 0;
  double served_at_ = 0;
  double waiting_for_calls_ = 0;  ///< not counted yet
};

}  // namespace teson::report

#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <utility>

#include "teson/base/clock.h"
#include "teson/job/records.h"

namespace teson::torchrun {

/// Divides the time from a job's last step to the end of its next step into the phases of a
/// restart. If several attempts are needed, their phases add up. It reads no clock.
class RestartTimer {
 public:
  enum class Phase : std::uint8_t {
    detection,   ///< the ranks run, and no failure is known
    teardown,    ///< from a known failure until the nodes have put the files back
    host_tests,  ///< see Diagnosis
    start_up,    ///< from then until a step is made; `phases` divides this time further
  };

  explicit RestartTimer(Instant last_step) : last_step_(last_step), entered_(last_step) {}

  /// May be called again and again with the same phase.
  void enter(Phase phase, Instant at) {
    spent_[std::exchange(phase_, phase)] += at - std::exchange(entered_, at);
  }
  /// A rank has imported torch, made its process group, or called its framework's training loop.
  /// Loading begins at the last of these events.
  void on_started_up(Instant at) { started_up_ = at; }
  /// For the first step after the restart. The time of a `usual_step` is no cost, and is left out.
  job::RestartPhases phases(Instant step_began, Instant step_ended, Duration usual_step) {
    const Duration ours =
        spent_[Phase::detection] + spent_[Phase::teardown] + spent_[Phase::host_tests];
    step_began = std::max(step_began, last_step_ + ours);
    const Instant loading_began = std::clamp(started_up_, last_step_ + ours, step_began);
    // A part of a step lies outside its passes, and so before the failure or before the first pass.
    const auto beyond_usual = [&](Duration time) {
      const Duration usual_part = std::min(time, usual_step);
      usual_step -= usual_part;
      return time - usual_part;
    };
    const Duration first_step = beyond_usual(step_ended - step_began);
    return {{"detection", beyond_usual(spent_[Phase::detection])},
            {"teardown", spent_[Phase::teardown]},
            {"host tests", spent_[Phase::host_tests]},
            {"start-up", loading_began - last_step_ - ours},
            {"loading", beyond_usual(step_began - loading_began)},
            {"first step", first_step}};
  }

 private:
  Instant last_step_;
  Phase phase_ = Phase::detection;
  Instant entered_;
  std::map<Phase, Duration> spent_;
  Instant started_up_{};
};

}  // namespace teson::torchrun

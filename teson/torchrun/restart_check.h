#pragma once

#include <cstdint>
#include <set>
#include <utility>

#include "teson/torchrun/progress.h"

namespace teson::torchrun {

/// The state of --check, which restarts a job once after its first checkpoint, and compares the
/// repeated steps. Pure.
class RestartCheck {
 public:
  enum class Next : std::uint8_t { wait, save, restart, pass, fail };

  explicit RestartCheck(bool is_wanted) : phase_(is_wanted ? Phase::before_restart : Phase::over) {}

  bool is_pending() const { return phase_ != Phase::over; }
  /// Whether any doubt about the resume ends the run.
  bool is_strict() const { return phase_ == Phase::after_restart; }

  /// `saved` holds the steps of the complete checkpoints.
  Next advance(const Progress& progress, const std::set<std::int64_t>& saved) {
    if (phase_ == Phase::over || progress.count() == 0) return Next::wait;
    if (phase_ == Phase::before_restart) {
      if (saved.empty()) return Next::save;
      if (std::cmp_less(progress.step() - *saved.begin(), History::steps_compared))
        return Next::wait;
      phase_ = Phase::after_restart;
      return Next::restart;
    }
    if (progress.is_comparing()) return Next::wait;
    phase_ = Phase::over;
    return progress.differences().empty() ? Next::pass : Next::fail;
  }

 private:
  enum class Phase : std::uint8_t { before_restart, after_restart, over };
  Phase phase_;
};

}  // namespace teson::torchrun

#pragma once

#include <algorithm>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "teson/torchrun/outcome.h"
#include "teson/torchrun/progress.h"

namespace teson::torchrun {

/// Collects the attempts that one group has made in this session, for `decide_outcome`.
class AttemptLog {
 public:
  explicit AttemptLog(const JobProgress& job) : job_(job) {}

  void begin_attempt() { is_concluded_ = false; }
  void on_step(std::int64_t step) { furthest_step_ = std::max(furthest_step_, step); }
  /// Returns whether a failed attempt has had other checkpoints than the previous failed one.
  bool note_choice(const std::vector<std::string>& paths) {
    return std::exchange(last_choice_, paths) != paths;
  }
  /// Adds the steps to `attempt`, which is the current one, and decides what follows it.
  Outcome conclude(EndedAttempt attempt, const Progress& progress);

  bool is_concluded() const { return is_concluded_; }
  std::int64_t furthest_step() const { return furthest_step_; }
  bool has_restarts_left() const { return count_failures(ended_) < job_.settings.restarts_max; }

 private:
  const JobProgress& job_;
  std::vector<EndedAttempt> ended_;
  std::vector<std::string> last_choice_;
  std::int64_t furthest_step_ = 0;
  bool is_concluded_ = false;
};

}  // namespace teson::torchrun

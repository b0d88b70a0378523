#pragma once

#include <vector>

#include "teson/base/clock.h"
#include "teson/job/records.h"

namespace teson::controller {

/// How often a run falls back to a checkpoint, and so how often it should save. It reads no clock.
class FailureRate {
 public:
  FailureRate() = default;
  /// `nodes`: those of which each would cause such a failure. `events`: of earlier sessions.
  FailureRate(int nodes, const std::vector<job::EventRecord>& events, Instant began);

  void add_failure() { ++failures_; }
  /// The rate on which to base advice. One or two failures, as in a trial with a kill, show none.
  FailureRate established(Instant at) const {
    return failures_ == 1 || failures_ == 2 ? FailureRate(nodes_, {}, at) : *this;
  }
  /// A day at most. Without failures it begins at what is usual for so many nodes, and grows.
  double mtbf_seconds(Instant at) const;
  /// The time between checkpoints at which stalls and repeated steps cost least together (Young,
  /// 1974). It is at least 30 s, and the storage is left idle for most of it.
  double best_interval_seconds(double stall_seconds, double write_seconds, Instant at) const;

 private:
  int nodes_ = 1;
  int failures_ = 0;
  Instant began_{};  ///< as if the earlier sessions had come just before this one
};

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <initializer_list>
#include <set>

#include "teson/base/clock.h"
#include "teson/quorum/protocol.h"
#include "teson/quorum/rules.h"

namespace teson::quorum {

/// How long the lighthouse waits for a member that makes no progress. It learns this from the job's
/// own pace, and from earlier hangs. Pure, like LighthouseState.
class Patience {
 public:
  explicit Patience(const Bounds& bounds) : bounds_(bounds) {}

  /// A piece of work took this long without a sign of progress.
  void on_pause(Duration pause);
  /// An epoch begins after this step.
  void on_epoch(std::int64_t step, Instant now);
  /// A member has committed this step.
  void on_step(std::int64_t step, Instant now);
  /// The job has waited so long for calls, which is no part of a step's time.
  void on_waiting(Duration time);
  /// A member was expelled for a hang after `step`. `stalled` stood still beside it.
  void on_hang(std::int64_t step, const std::set<std::uint64_t>& stalled, bool was_long_wait);
  /// The lighthouse itself has slept. Moves the `starts` of its waits forward, and with one of them
  /// the start that it has `announced`.
  void excuse(Duration slept, Instant now, std::initializer_list<Instant*> starts,
              Instant& announced) const;

  /// For a member that another can stand in for.
  Duration short_wait(Phase phase) const { return bounds_.hang(phase, longest_pause_); }
  /// For one whose replacement would lose work, or would not help. It doubles each time that it
  /// runs out after the same step.
  Duration long_wait(std::int64_t step) const;
  /// Whether this member may have taken over the very work that another one was expelled for. If it
  /// stalls too, then the work is slow and not the worker.
  bool stands_in(std::uint64_t instance, std::int64_t step) const {
    return step == hang_step_ && !stalled_.contains(instance);
  }
  /// Whether it has stood still through another member's long wait, and so needs none of its own.
  bool has_waited(std::uint64_t instance, std::int64_t step) const {
    return step == hang_step_ && waited_.contains(instance);
  }

 private:
  Bounds bounds_;
  Duration longest_pause_{};
  Duration usual_step_{};
  std::int64_t step_ = 0;  ///< the newest
  Instant stepped_at_{};
  std::int64_t hang_step_ = -1;
  std::set<std::uint64_t> stalled_;  ///< at the first hang after hang_step_
  int long_waits_ = 0;               ///< that have run out there
  std::set<std::uint64_t> waited_;   ///< through the last of them
};

}  // namespace teson::quorum

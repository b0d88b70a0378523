#pragma once

#include "teson/controller/control/stops.h"

namespace teson::controller {

/// Acts on a replica that holds up a script's job, before the lighthouse calls that a hang. It
/// tells the user whom the job waits for, and keeps the replica from costing a stop its checkpoint.
/// It also ends a deadlock of the only replica sooner than the lighthouse would.
class StalledReplicas {
 public:
  StalledReplicas(const RunContext& run, Groups& groups, Stops& stops)
      : run_(run), groups_(groups), stops_(stops) {}

  /// Returns whether the event reports a stall (see quorum::ScriptWatch::look).
  bool on_quorum_event(const quorum::Event& event);
  /// The last checkpoint is being written.
  void on_saving() { is_saving_ = true; }
  void on_checkpoint_written() { has_checkpoint_ = true; }

 private:
  struct Stall {
    std::uint64_t instance = 0;
    std::int64_t reported_ns = 0;  ///< when the lighthouse last reported it
    Duration waited{};
    bool is_surveyed = false;
    bool is_deadlock = false;  ///< according to that survey
  };

  void end_if_deadlocked(Group& group, const quorum::Event& event);

  const RunContext& run_;
  Groups& groups_;
  Stops& stops_;
  /// It doubles with each warning, so that a script's regular pauses soon go unmentioned.
  Duration warn_after_ = run_.timeouts().quorum.hang(quorum::Phase::script, {}) / 2;
  bool is_saving_ = false;
  bool has_checkpoint_ = false;
  Stall stall_;  ///< the latest in which no other replica had the state
  /// Two minutes by default, or three times the longest stall that has ended by itself.
  Duration deadlock_limit_ = run_.timeouts().quorum.long_wait() / 5;
  /// If the job stalls here again, the step may only be slow, and gets the lighthouse's long wait.
  std::optional<std::int64_t> deadlock_step_;
};

}  // namespace teson::controller

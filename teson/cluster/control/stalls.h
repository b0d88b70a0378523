#pragma once

#include "teson/cluster/control/stops.h"

namespace teson::cluster {

/// Acts on a replica that holds up a script's job, before the lighthouse calls that a hang. It
/// tells the user whom the job waits for, and keeps the replica from costing a stop its checkpoint.
class Stalls {
 public:
  Stalls(const RunContext& run, Groups& groups, Stops& stops)
      : run_(run), groups_(groups), stops_(stops) {}

  /// Returns whether the event reports a stall (see quorum::ScriptWatch::look).
  bool on_quorum_event(const quorum::Event& event);
  /// The last checkpoint is being written.
  void on_saving() { is_saving_ = true; }

 private:
  const RunContext& run_;
  Groups& groups_;
  Stops& stops_;
  /// It doubles with each warning, so that a script's regular pauses soon go unmentioned.
  Duration warn_after_ = run_.timeouts().quorum.hang(quorum::Phase::script, {}) / 2;
  bool is_saving_ = false;
};

}  // namespace teson::cluster

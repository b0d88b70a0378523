#pragma once

#include "teson/actor/actor.h"
#include "teson/job/control.h"
#include "teson/quorum/record.h"
#include "teson/worker/control_actor.h"

namespace teson::checkpoint {
class AsyncWriter;
}  // namespace teson::checkpoint

namespace teson::worker {

/// Takes a replica out of a running job, as job::WorkerControl::leave_at_boundary asks. It has not
/// begun the next step by then, so nothing is computed twice. For the step loop of its first rank.
struct Departure {
  const job::WorkerOrder& order;
  int min_replicas = 1;
  ControlState& control;
  train::Links& links;
  checkpoint::AsyncWriter& writer;
  actor::Actor<job::RunObserver> observer;

  /// Whether it was asked to leave, and enough of those who stay are members of `epoch`.
  bool is_due(const quorum::EpochRecord& epoch) const;
  /// The members have committed `step`. If the replica was asked to leave and can, this ends the
  /// process.
  void leave_if_asked(std::int64_t step) const;
};

}  // namespace teson::worker

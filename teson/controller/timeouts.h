#pragma once

#include <algorithm>
#include <chrono>

#include "teson/actor/proc_options.h"
#include "teson/job/config.h"
#include "teson/quorum/rules.h"

namespace teson::controller {

/// The controller's timeouts, which all follow from cluster.heartbeat_ms
/// (docs/internals/fault_tolerance.md).
/// The rules on that page have these further exceptions:
/// - A stopped process is lost after 12,000 to 18,000 heartbeats, however long the steps.
/// - After one very slow pass, also at startup, hangs are found later for the rest of the session.
/// - While a worker joins or checkpoints, it gets at least 30 s to make progress, instead of 2 s.
/// - If all workers wait for each other, finding the culprit takes twice as long.
struct Timeouts {
  explicit Timeouts(const job::Config& config)
      : quorum{.heartbeat = std::chrono::milliseconds(config.cluster.heartbeat_ms)} {}

  /// Between pings of hosts and helper processes. One that misses two is lost.
  Duration ping() const { return std::max(actor::default_heartbeat, quorum.silent() / 2); }
  /// Between pings of workers. Only the lighthouse knows whether a silent one can be replaced, so
  /// these never run out before its long wait.
  Duration worker_ping() const { return quorum.long_wait(); }
  /// An agent that misses five pings ends its workers, which takes a while longer. So a
  /// resuming controller waits this long before it presumes the previous workers dead.
  Duration orphans_end() const { return 6 * ping(); }
  /// For a new process to load its libraries and connect.
  Duration attach() const {
    return std::max(actor::ProcOptions().attach_deadline, 600 * quorum.heartbeat);
  }

  quorum::Bounds quorum;
};

}  // namespace teson::controller

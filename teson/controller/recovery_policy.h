#pragma once

#include "teson/job/config.h"

namespace teson::controller {

/// How a job gets over a failure, and so what the controller may do on its behalf. The defaults are
/// those of our own workers, whose survivors train on while a replica is replaced.
struct RecoveryPolicy {
  /// We write and read the checkpoints, so we know their size and whether work is left. Otherwise
  /// they are the script's own, which may not even save on request.
  bool owns_checkpoints = true;
  /// Our workers are the ranks, and we choose their devices and environment. Otherwise each is the
  /// keeper of a node's ranks, whose output is the console's.
  bool owns_ranks = true;
  /// Replicas join, move and leave through our quorum while others train. Otherwise a supervisor
  /// restarts all of a group's ranks at a moment of its choice, and any quorum is torchft's.
  bool owns_quorum = true;
};

inline RecoveryPolicy recovery_policy(const job::Config& config) {
  if (!config.script.torchrun) return {};
  return {.owns_checkpoints = false, .owns_ranks = false, .owns_quorum = false};
}

}  // namespace teson::controller

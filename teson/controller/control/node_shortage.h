#pragma once

#include <cstdint>
#include <optional>

#include "teson/base/clock.h"
#include "teson/hosts/launchers/scheduler.h"

namespace teson::controller {

/// A run that lacks healthy hosts for some of its replicas.
struct NodeShortage {
  int nodes = 1;               ///< that the run trains on
  bool may_improve = false;    ///< hosts are joining, or replicas are starting
  bool has_quorum = false;     ///< cluster.min_replicas train
  bool is_stuck = false;       ///< no replica can start, and no lost host's return would help
  int suspects = 0;            ///< hosts that failed since the run last made progress
  bool has_bad_hosts = false;  ///< that are still connected
  std::optional<hosts::Scheduler::Renewal> renewal;  ///< unset without a scheduler
  /// For how long the job has started on none of its hosts, which may be its own fault.
  std::optional<Duration> stalled{};
  bool has_room_for_quorum = false;  ///< cluster.min_replicas fit on the usable hosts
  hosts::Scheduler::Supply supply =
      hosts::Scheduler::Supply::enough;  ///< presumed until the scheduler is asked
};

enum class Remedy : std::uint8_t {
  wait,     ///< those who can train go on
  grow,     ///< the scheduler adds nodes
  requeue,  ///< the run checkpoints and starts again on other nodes
  fail,
};

/// When this many hosts fail without any progress in between, the job is at fault.
int suspects_max(int nodes);

/// Pure.
Remedy choose_remedy(const NodeShortage& shortage);

}  // namespace teson::controller

#pragma once

#include <algorithm>
#include <optional>

#include "teson/controller/control/failure_rate.h"
#include "teson/controller/control/hosts.h"
#include "teson/controller/control/workers.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/controller/timeouts.h"
#include "teson/hosts/launchers/scheduler.h"

namespace teson::controller {

/// What all parts of the controller know of a session. Only the controller changes it, and what it
/// refers to outlives the parts.
struct RunContext {
  const job::Config& config;
  const job::RunPaths& paths;
  const hosts::HostsWanted& hosts;
  RunJournal& journal;
  Workers& workers;
  hosts::Scheduler* scheduler = nullptr;  ///< null outside SLURM and Kubernetes
  Instant began = now();
  std::optional<Instant> first_commit;
  std::int64_t step = 0;               ///< the furthest that this session has committed
  int lanes = 0;                       ///< the most that one of its steps has had
  bool is_ending = false;              ///< the last processes are being stopped
  std::optional<int> elastic_nodes{};  ///< in use at present
  FailureRate failure_rate{};
  bool is_folder_stalled = false;  ///< whoever touches the run folder now will wait

  /// Whether it has one replica with a worker on each of MIN to MAX nodes.
  bool has_elastic_group() const {
    return !recovery_policy(config).owns_quorum && hosts.count_min > 0;
  }
  int shards() const { return elastic_nodes.value_or(config.cluster.workers_per_replica()); }
  Timeouts timeouts() const { return Timeouts(config); }
  std::int64_t furthest_step() const { return std::max(step, journal.committed_before()); }
  bool acts_on_health() const { return hosts.count > 0 && hosts.health == hosts::HealthMode::act; }
  hosts::Scheduler::Renewal renewal() const {
    return scheduler != nullptr ? scheduler->renewal() : hosts::Scheduler::Renewal::none;
  }
};

}  // namespace teson::controller

#pragma once

#include "teson/controller/control/migration.h"
#include "teson/controller/control/restarter.h"
#include "teson/controller/control/stalled_replicas.h"

namespace teson::controller {

/// The parts that own the controller's state and rules. Each refers to those above it.
struct Parts {
  const RunContext& context;
  Groups groups{context};
  Scaling scaling{context.config, context.hosts.count, context.hosts.gpus_per_node};
  Cordon cordon{context, scaling};
  Stops stops{context, groups};
  Audits audits{context, groups, cordon, stops};
  Resizer resizer{context, groups, scaling, cordon, stops, audits};
  HostSupply supply{context, groups, cordon, stops, resizer};
  SuspectChecks suspects{context, groups, cordon};
  Restarter restarter{context, groups, cordon, stops, audits, resizer, supply, suspects};
  Migration migration{context, groups, cordon, stops, audits, supply};
  StalledReplicas stalls{context, groups, stops};

  /// Returns whether a part has dealt with the event.
  bool on_quorum_event(const quorum::Event& event) {
    return migration.on_quorum_event(event) || stalls.on_quorum_event(event);
  }
};

}  // namespace teson::controller

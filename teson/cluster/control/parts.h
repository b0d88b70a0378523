#pragma once

#include "teson/cluster/control/migration.h"
#include "teson/cluster/control/restarter.h"

namespace teson::cluster {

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
  Restarter restarter{context, groups, cordon, stops, audits, resizer, supply};
  Migration migration{context, groups, cordon, stops, audits, supply};
};

}  // namespace teson::cluster

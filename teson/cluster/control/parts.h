#pragma once

#include "teson/cluster/control/migration.h"
#include "teson/cluster/control/restarter.h"

namespace teson::cluster {

/// The parts that own the controller's state and rules. Each refers to those above it.
struct Parts {
  const RunContext& context;
  Groups groups{context};
  Cordon cordon{context};
  Stops stops{context, groups};
  Audits audits{context, groups, cordon, stops};
  Resizer resizer{context, groups, cordon, stops, audits};
  HostSupply supply{context, groups, cordon, stops, resizer};
  Restarter restarter{context, groups, cordon, stops, audits, resizer, supply};
  Migration migration{context, groups, cordon, stops, audits, supply};
};

}  // namespace teson::cluster

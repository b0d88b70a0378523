#pragma once

#include <set>
#include <string>
#include <vector>

#include "teson/controller/control/groups.h"
#include "teson/job/inject.h"

namespace teson::controller {

/// Injects the random faults of --inject, and knows which ends an injected fault has caused.
class FaultInjector {
 public:
  FaultInjector(const RunContext& run, Groups& groups, const job::FaultPlan& plan);

  void inject_due();
  Instant deadline() const;
  /// Whether a planned fault has hit the replica since this was last asked.
  bool take_planned_fault(int replica);

 private:
  const RunContext& run_;
  Groups& groups_;
  const job::FaultPlan& plan_;
  std::set<std::string> fired_;     ///< planned faults, by name
  std::vector<std::int64_t> done_;  ///< how many of each of plan_.random
};

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>

#include "teson/controller/control/cordon.h"
#include "teson/controller/control/groups.h"

namespace teson::controller {

/// Decides when the host on which a failure began runs the site's deep check again: as soon as no
/// worker is left there. The host is cordoned meanwhile, so its replicas restart on a spare, or
/// else wait.
class SuspectChecks {
 public:
  SuspectChecks(const RunContext& run, Groups& groups, Cordon& cordon)
      : run_(run), groups_(groups), cordon_(cordon) {}

  /// Does nothing without a deep check, or if the run has not advanced since the host's last check
  /// as a suspect. A bug in the script therefore costs one check, and not one for each restart.
  void add(const std::string& host);
  /// Call it before replicas are respawned. `occupied` is a host that does other work, or "".
  void start_due(const std::string& occupied);
  void on_checked(const std::string& host) { cordon_.set_under_check(host, false); }

 private:
  struct Checked {
    std::int64_t step = 0;
    Instant at{};
  };
  bool may_hold_workers(const std::string& host);

  const RunContext& run_;
  Groups& groups_;
  Cordon& cordon_;
  std::set<std::string> suspects_;
  std::map<std::string, Checked> checked_;  ///< by host
};

}  // namespace teson::controller

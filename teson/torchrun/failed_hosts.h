#pragma once

#include <set>
#include <string>

#include "teson/controller/control/parts.h"

namespace teson::torchrun {

/// Decides what a failed attempt means for its hosts, unless a Diagnosis has tested them.
class FailedHosts {
 public:
  explicit FailedHosts(controller::Parts& parts) : parts_(parts) {}

  void on_ranks_started();
  /// On the `hosts`, which are some of the attempt's `nodes`, a rank has outlived SIGKILL.
  void on_survivors(std::set<std::string> hosts, int nodes);
  /// The attempt's first failure was on this host, and the job restarts.
  void suspect(const std::string& host);
  /// Whether a health check has found a fault on this host since the ranks were started.
  bool has_new_fault(const std::string& host) const;

 private:
  controller::Parts& parts_;
  std::multiset<std::string> failed_;
  // Of the attempt:
  std::set<std::string> unhealthy_at_start_;
  std::set<std::string> with_survivors_;
};

}  // namespace teson::torchrun

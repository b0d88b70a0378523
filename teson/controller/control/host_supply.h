#pragma once

#include <optional>
#include <string>

#include "teson/controller/control/first_start.h"
#include "teson/controller/control/node_shortage.h"
#include "teson/controller/control/resizer.h"

namespace teson::controller {

/// Decides which hosts are to blame for failed replicas, and how the run gets others.
class HostSupply {
 public:
  HostSupply(const RunContext& run, Groups& groups, Cordon& cordon, Stops& stops,
             const Resizer& resizer)
      : run_(run), groups_(groups), cordon_(cordon), stops_(stops), resizer_(resizer) {}

  /// The first groups are about to be spawned on so many hosts.
  void on_first_spawn(int nodes) { first_start_ = {groups_.size(), nodes}; }
  void on_committed() { stalled_since_.reset(); }
  void on_rejected(const std::string& host, const std::string& reason);
  /// `cause`: of the group's end, in a few words.
  void on_restart(const GroupEnd& ended, const Restart& restart, const std::string& cause);
  /// Whether a healthy host other than `besides` has room for the group.
  bool has_spare(const Group& group, const std::string& besides);
  /// Restarts stranded replicas once there are hosts for them, or else asks for hosts.
  void tick();

 private:
  std::set<std::string> hosts_in_use() const;
  /// While the job has started nowhere: tries the spares, or else fails.
  void judge_first_start();
  void blame_abandoned_hosts();
  /// Whether it cannot start, or is only being tried again on a host where it could not.
  bool cannot_start(const Group& group) const;
  NodeShortage describe_shortage(const hosts::HostCensus& census);
  void remedy_shortage(const hosts::HostCensus& census);
  void give_up_for(const NodeShortage& shortage, const hosts::HostCensus& census);

  const RunContext& run_;
  Groups& groups_;
  Cordon& cordon_;
  Stops& stops_;
  const Resizer& resizer_;
  FirstStart first_start_{run_.config.cluster.replicas, run_.hosts.count};
  Error problem_;  ///< the latest reason why a replica was stranded, or a host rejected
  Instant next_census_{};
  Instant ask_scheduler_{};               ///< next
  std::optional<Instant> stalled_since_;  ///< see NodeShortage::stalled
  bool has_blamed_job_ = false;
};

}  // namespace teson::controller

#pragma once

#include <optional>
#include <string>
#include <vector>

#include "teson/controller/control/audits.h"
#include "teson/controller/control/size_endpoint.h"

namespace teson::controller {

/// Carries out what Scaling decides, for `teson scale`, `teson drain` and --min-nodes.
class Resizer {
 public:
  Resizer(const RunContext& run, Groups& groups, Scaling& scaling, Cordon& cordon,
          const Stops& stops, const Audits& audits)
      : run_(run),
        groups_(groups),
        scaling_(scaling),
        cordon_(cordon),
        stops_(stops),
        audits_(audits) {}

  /// Makes the first groups, for the size of the last session if that passes `check`, if any.
  void restore_size(const SizeCheck& check);
  /// How many hosts the first workers wait for.
  int first_nodes();
  int nodes_needed() const;
  /// How many an elastic `teson torchrun` would take if it restarted now.
  int elastic_nodes() const;
  const Scaling& scaling() const { return scaling_; }

  Result<SizeChange> preview(const SizeRequest& request) const;
  /// Takes up the request, which `steer` then carries out.
  Result<void> accept(const SizeRequest& request);
  JobSize size() const;
  /// Adds and removes replicas. Returns whether it has scheduled a start.
  bool steer();
  void on_left(Group& group, std::uint64_t instance, std::int64_t step);
  /// Returns whether the job goes on without this group, which cannot start.
  bool forgo(Group& group, const std::string& why);

 private:
  /// For later sessions. The configured size needs no file.
  Result<void> save_size(int replicas) const;
  Scaling::Fleet fleet() const;
  std::vector<Scaling::Slot> slots() const;
  Result<Scaling> scaling_after(const SizeRequest& request) const;
  void ask_for_pods();
  /// Of the hosts whose replicas still wait for successors; false if there are none.
  bool cancel_drains(const std::string& why);

  const RunContext& run_;
  Groups& groups_;
  Scaling& scaling_;
  Cordon& cordon_;
  const Stops& stops_;
  const Audits& audits_;
  const job::ClusterSection& configured_ = run_.config.cluster;
  std::optional<Instant> enough_hosts_since_;  ///< see HostsWanted::count_min
  Instant ask_for_pods_{};                     ///< next
};

}  // namespace teson::controller

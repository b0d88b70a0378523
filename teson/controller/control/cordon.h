#pragma once

#include <map>
#include <set>
#include <string>

#include "teson/controller/control/bad_hosts.h"
#include "teson/controller/control/run_context.h"
#include "teson/controller/control/scaling.h"

namespace teson::controller {

/// The hosts that new workers are kept away from, and why. Workers that run there are left alone.
class Cordon {
 public:
  /// A host may have several. With the last it gets no workers, like one that `scaling` has
  /// drained; with the others, only when no other host has room.
  enum class Reason : std::uint8_t {
    suspect,      ///< the job, which has started nowhere yet, has failed there
    unhealthy,    ///< by a health check, failed workers or an audit
    ordered_out,  ///< it is also unhealthy, and people or a scheduler said so
    miscomputes,
  };

  Cordon(const RunContext& run, const Scaling& scaling)
      : run_(run),
        scaling_(scaling),
        bad_hosts_(run.paths, BadHosts::file_name, &run.journal.storage()),
        handed_in_(run.paths, "handed_in.tsv", &run.journal.storage()) {}

  void add(const std::string& host, Reason reason);
  void on_drain_changed(const std::string& host);
  const std::set<std::string>& drained() const { return scaling_.drained(); }
  /// A host that runs the deep check gets no workers at all.
  void set_under_check(const std::string& host, bool is_under_check);
  const std::set<std::string>& under_check() const { return under_check_; }
  bool has(const std::string& host, Reason reason) { return hosts_[reason].contains(host); }
  const std::set<std::string>& hosts(Reason reason) { return hosts_[reason]; }
  /// Drained hosts count as unhealthy, and so do `besides`.
  hosts::HostCensus census(const std::set<std::string>& besides = {});
  /// The first unhealthy host of the replica's workers, or "".
  std::string unhealthy_host_of(int replica);

  /// Records the evidence and adds the host, unless health is ignored.
  void on_unhealthy(const std::string& host, const std::string& evidence, bool is_order = false);
  void on_failed_deep_check(const std::string& host, const std::string& evidence);
  /// The unhealthy hosts that have lost a port of their fabric, and the evidence.
  const std::map<std::string, std::string>& dead_ports() const { return dead_ports_; }
  /// It passes the health check again, which does not clear a host that miscomputes.
  void on_recovered(const std::string& host);
  /// For later sessions, and for whoever repairs hosts.
  void remember(const std::string& host, const std::string& why);
  /// Sends `host_faulty` for the hosts that were remembered, once at least half of all hosts are
  /// healthy. All sessions of a run together hand in at most suspects_max hosts a day.
  void hand_in();
  /// Adds the hosts that earlier sessions remembered.
  void recall();
  /// How many of the bad hosts have given this session no reason to doubt them.
  int count_only_recalled(const hosts::HostCensus& census) const;
  /// At the end: clears the hosts that were blamed for a user's mistake, and excludes the others.
  void settle(bool users_mistake);
  BadHosts& remembered() { return bad_hosts_; }

 private:
  void update_cordon(const std::string& host);

  const RunContext& run_;
  const Scaling& scaling_;
  std::map<Reason, std::set<std::string>> hosts_;
  std::set<std::string> only_recalled_;
  std::set<std::string> under_check_;
  BadHosts bad_hosts_;
  BadHosts handed_in_;  ///< an acquittal does not undo a drain, so these stay for their day
  std::map<std::string, std::string> to_hand_in_;  ///< and why
  std::map<std::string, std::string> dead_ports_;
  std::map<std::string, std::set<std::string>> hosts_by_symptom_;
};

}  // namespace teson::controller

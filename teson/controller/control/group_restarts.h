#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "teson/actor/proc_options.h"
#include "teson/actor/restart_budget.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/failure_ledger.h"
#include "teson/job/reports.h"
#include "teson/quorum/protocol.h"
#include "teson/reliability/policy.h"

namespace teson::controller {

/// Who is at fault if a replica cannot start.
enum class Blame : std::uint8_t {
  job,        ///< there is no other host to try
  undecided,  ///< the job has not started anywhere yet
  host,
};

/// How a replica group ended.
struct GroupEnd {
  int replica = 0;
  actor::ProcExit exit;       ///< of its first process that ended
  std::string cause;          ///< in a few words
  bool trained = false;       ///< it had entered an epoch
  bool hung = false;          ///< it was seen to do nothing
  bool is_hopeless = false;   ///< it said itself that no other would fare better
  bool host_is_sick = false;  ///< its machine seemed to be before
  reliability::Others others = reliability::Others::nobody;  ///< that train
  bool has_spare = false;                                    ///< another machine has room for it
  std::optional<quorum::Cause> expelled;                     ///< from the quorum, before it ended
  std::int64_t step = 0;     ///< the furthest that this session has committed
  bool is_intended = false;  ///< by an injected fault, or by the controller
  bool is_planned = false;   ///< by the controller, so it costs no restart
  bool is_added = false;     ///< by scaling or a drain, and the job can do without it
  Blame blame = Blame::job;
  bool spans_hosts = false;   ///< then it is not known on which of them it hung
  bool can_renew = false;     ///< the scheduler would replace a bad host
  std::filesystem::path log;  ///< of that process

  /// Whether it refused what the user gave it.
  bool is_mistake() const { return is_hopeless && !trained; }
};

/// What follows for a replica group that has ended: it begins again somewhere.
struct Restart {
  reliability::Decision decision;
  Duration pause{};           ///< before that
  bool host_is_sick = false;  ///< other machines are better, if one has room
  /// If it is not expected to work on this host: why, as the run would say if it had to end.
  std::string problem;
};

/// Of processes that end before they did any work: a few times, with growing pauses.
actor::RestartPolicy crash_policy(std::size_t restarts_max);

/// Keeps the history of a session's failures.
/// Finds out what reliability::decide has to know of a replica group. Whether one that has ended
/// would fare no better: it ended several times before it trained, or failures alike let no step
/// pass. Whether cluster.restarts_max restarts of all groups in cluster.restart_window_s are used
/// up. Whether its machine is to blame. Touches no process; one thread.
class GroupRestarts {
 public:
  static constexpr std::size_t crashes_at_start_max = 5;
  /// Then, if others train on other machines: they go on without it, and this is between its tries.
  static constexpr Duration pause_without = std::chrono::seconds(30);
  /// Failures alike at one step. Between them the pause doubles, from `pause_first`.
  static constexpr int tries_max = 4;
  /// Of hangs, each of which has had the lighthouse's long wait or was the first at its step.
  static constexpr int hangs_max = 3;
  /// Of SIGKILLs: most often somebody else's, but also what the kernel does when memory runs out.
  static constexpr int kills_max = 10;
  /// Groups that end on one machine within an hour, for something of their own: it is sick.
  static constexpr std::size_t ends_on_host_max = 3;
  /// Of so many machines, groups move away from one in an hour: at least one is allowed. A check
  /// that is wrong must not empty the cluster.
  static constexpr int machines_for_each_given_up = 4;
  static constexpr Duration pause_first = std::chrono::milliseconds(500);
  static constexpr Duration pause_max = std::chrono::seconds(10);

  /// `machines`: how many train. The configuration outlives it.
  GroupRestarts(const job::Config& config, int machines);

  /// The group has the state and works.
  void entered(int replica) { at_start_.erase(replica); }
  /// A replicated actor may go without a step for days, and still get past its failures.
  void served(const job::ServiceReport& report);
  /// How many the job has now, if that is not cluster.replicas.
  void set_replicas(int replicas) { replicas_ = replicas; }
  /// The next start is counted as of now. `failed`: the run cannot go on, and why.
  /// `committed_before`: the newest step that an earlier session committed, for that message.
  Result<Restart> next(const GroupEnd& end, std::int64_t committed_before);
  /// For a group that trains on a machine that seems to be sick. One that it is to move away from
  /// is given up. `is_order`: as of HealthWatch::Sick; such machines are not counted.
  reliability::Decision next_on_sick_host(const std::string& host, bool is_order,
                                          reliability::Others others, bool has_spare);

 private:
  /// What an end means, before it is known whether another host would help.
  struct Diagnosis {
    Duration pause{};
    bool fails_alike = false;
    bool cannot_start = false;
    bool may_be_host = false;
    std::string problem;
  };
  Diagnosis diagnose_start(const GroupEnd& end);
  Diagnosis diagnose_training(const GroupEnd& end, std::int64_t committed_before) const;

  const job::Config& config_;
  int replicas_ = config_.cluster.replicas;
  job::FailureLedger failures_;
  std::vector<std::string> failure_hosts_;  ///< for each row of failures_
  std::int64_t furthest_call_ = 0;
  actor::RestartBudget all_;
  std::map<int, actor::RestartBudget> at_start_;  ///< of groups that have not entered yet
  std::map<std::string, actor::RestartBudget> on_host_;
  const int give_up_max_;                    ///< machines in an hour
  std::map<std::string, Instant> given_up_;  ///< and when
};

}  // namespace teson::controller

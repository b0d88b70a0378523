#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/job/records.h"
#include "teson/reliability/failure_model.h"
#include "teson/report/time_account.h"

namespace teson::report {

/// What happened when, in seconds of the run: of all its sessions together, without the pauses
/// between them.
struct Timeline {
  struct Session {
    double begin = 0, end = 0;
    double training = 0;  ///< when the first members began to train; `end` if none did
    int hosts = 0;        ///< machines on which they trained; 0: not known
  };
  /// A failure of a replica, until its replacement has committed a step, or of the controller.
  struct Failure {
    int replica = 0;   ///< -1 for the controller
    std::string host;  ///< on which it ended; empty: not known
    std::string cause;
    std::int64_t step = 0;  ///< the last one committed before it
    double at = 0;          ///< when it was found
    double back = 0;        ///< the end of the session, if nobody came back
    /// As in events.jsonl; detect_ms is set if it was put in on purpose.
    std::optional<double> detect_ms, reconfigure_ms, commit_ms, rejoin_ms;
    std::string resume{};    ///< how the job went on from a checkpoint, if it had to
    std::string evidence{};  ///< against its host
    /// Until the next failure, so the last of several at once has their whole cost.
    double seconds_lost = 0;
    std::int64_t steps_lost = 0;
  };
  /// So many replicas train from then on.
  struct Presence {
    double at = 0;
    int replicas = 0;
  };
  std::vector<Session> sessions;
  std::vector<Failure> failures;   ///< in the order in which they were found
  std::vector<Presence> presence;  ///< in the order of time; empty without fault tolerance
  TimeAccount time{};
  int restarts = 0;  ///< after failures

  double seconds() const { return sessions.empty() ? 0 : sessions.back().end; }
};

/// A lost controller cannot record its failure, so its successor's start stands for that.
bool is_takeover(const job::EventRecord& event);

Timeline make_timeline(std::vector<job::EventRecord> events);

/// The newest checkpoint that the run has not gone back behind. Without one it is step 0, at the
/// time when the run began from nothing.
struct SavedStep {
  std::int64_t step = 0;
  std::int64_t seconds = 0;  ///< since 1970
  std::string kind;          ///< "checkpoint" or "snapshot"
};
SavedStep newest_checkpoint(const std::vector<job::EventRecord>& events);

/// Each of the run's `replicas` stands for a host. Failures that were put in on purpose count, too.
reliability::FailureHistory failure_history(const Timeline& timeline, int replicas);

/// How many replicas trained at least, in each of so many equal parts of the run's time. Empty if
/// that is not known.
std::vector<int> fewest_replicas(const Timeline& timeline, std::size_t parts);

/// How often the replicas of a run failed, and how long each phase of the recoveries took.
struct FailureFigures {
  double seconds_between = 0;           ///< the run's time for each failure; infinite without any
  reliability::Bounds between;          ///< of that, in seconds
  double for_replica_hour = 0;          ///< failures of one replica in an hour
  std::optional<double> for_host_hour;  ///< the same on one machine; unset: not known
  /// Machines on which replicas failed, and how often: the worst first, at most hosts_max.
  std::vector<std::pair<std::string, int>> worst_hosts;
  static constexpr std::size_t hosts_max = 5;
  struct Phase {
    std::optional<double> median, most, slowest;  ///< most: 90 % of them took no longer
  };
  Phase detect_ms, reconfigure_ms, commit_ms, rejoin_ms;
};
FailureFigures failure_figures(const Timeline& timeline, int replicas);

}  // namespace teson::report

#pragma once

#include <string_view>

#include "teson/controller/control/host_supply.h"
#include "teson/controller/control/script_exceptions.h"
#include "teson/controller/control/suspect_checks.h"

namespace teson::controller {

/// Begins the reason for which a run without fault tolerance ends after a failure.
inline constexpr std::string_view no_recovery_reason =
    "with cluster.fault_tolerance = false the run cannot go on: ";

/// Takes a replica group from the end of one life to the start of the next. GroupRestarts decides
/// when and where.
class Restarter {
 public:
  Restarter(const RunContext& run, Groups& groups, Cordon& cordon, Stops& stops,
            const Audits& audits, Resizer& resizer, HostSupply& supply, SuspectChecks& suspects)
      : run_(run),
        groups_(groups),
        cordon_(cordon),
        stops_(stops),
        audits_(audits),
        resizer_(resizer),
        supply_(supply),
        suspects_(suspects) {}

  ScriptExceptions& exceptions() { return exceptions_; }
  /// `is_injected`: a planned fault has hit the group.
  GroupEnd describe_end(const Group& group, bool is_injected);
  /// Records the failure, and returns whether the group's next life is scheduled. If it is not,
  /// the job goes on without the group, or is ending.
  bool schedule(Group& group, const GroupEnd& ended);
  bool any_is_due(Instant now) const;
  void respawn_due(Instant now);
  void on_respawned(Group& group, const Group::Respawn& respawn);
  void on_not_respawned(Group& group, const Error& error);

 private:
  bool stops_for_bug(const Group& group);

  const RunContext& run_;
  Groups& groups_;
  Cordon& cordon_;
  Stops& stops_;
  const Audits& audits_;
  Resizer& resizer_;
  HostSupply& supply_;
  SuspectChecks& suspects_;
  ScriptExceptions exceptions_;
};

}  // namespace teson::controller

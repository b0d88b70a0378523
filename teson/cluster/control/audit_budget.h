#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <set>
#include <string>

#include "teson/actor/restart_budget.h"
#include "teson/base/clock.h"
#include "teson/cluster/control/audit_verdict.h"

namespace teson::cluster {

/// Decides whether a run goes on after a failed audit. Audits that keep failing may be the job's
/// own fault, so they end it. But those that repeat a tie say nothing new, so a spare still gets to
/// break the tie. One thread.
class AuditBudget {
 public:
  enum class Answer : std::uint8_t { roll_back, wait_for_spare, give_up };

  /// In a day. As many again are allowed for breaking a tie.
  static constexpr std::size_t rollbacks_max = 3;
  static constexpr Duration spare_wait = std::chrono::seconds(10);

  Answer failed(const AuditVerdict& verdict);
  /// Answers again after wait_for_spare. `spares`: healthy hosts, which no suspect is. `may_grow`:
  /// as in HostCensus.
  Answer look_for_spare(int spares, bool may_grow);
  bool waits_for_spare() const { return wait_until_.has_value(); }

  /// The hosts of the last failed audit, if it was undecided.
  const std::set<std::string>& suspects() const { return suspects_; }
  /// Within the last day.
  std::size_t failures() { return failures_.used(0); }

 private:
  actor::RestartBudget failures_{
      {.restarts_max = 2 * rollbacks_max + 1, .window = std::chrono::hours(24)}};
  std::set<std::string> suspects_;
  std::optional<Instant> wait_until_;
};

}  // namespace teson::cluster

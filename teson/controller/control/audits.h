#pragma once

#include <optional>
#include <set>
#include <string>

#include "teson/controller/control/audit_verdict.h"
#include "teson/controller/control/cordon.h"
#include "teson/controller/control/stops.h"

namespace teson::controller {

/// What follows silent data corruption: a verdict on the hosts, and a rollback. Audits that keep
/// failing may be the job's own fault, so they end the run. But those that repeat a tie say nothing
/// new, so a spare still gets to break the tie.
class Audits {
 public:
  /// In a day. As many again are allowed for breaking a tie.
  static constexpr std::size_t rollbacks_max = 3;

  /// Recalls a rollback that an earlier session left unfinished.
  Audits(const RunContext& run, Groups& groups, Cordon& cordon, Stops& stops);

  void on_audit(const job::AuditReport& report);
  void on_states_differ(const job::StateReport& report);
  /// The present history goes on from the checkpoint of this step.
  void on_resumed(std::int64_t step) { resumed_step_ = step; }
  /// The workers have committed a step that has a gradient.
  void on_trained(std::int64_t step) { trained_step_ = step; }
  /// The workers have committed the last step. Returns whether the run may complete; while a tie
  /// is open it rolls unaudited steps back instead, if two replicas can repeat them.
  bool accept_completion(std::int64_t step);
  /// While it does so, no replica may train alone: it might finish before the other has started.
  int replicas_needed() const {
    return repeats_unaudited_ && tied_step_ && two_can_train() ? 2 : 1;
  }
  /// Whether the host is in a tie that no audit has settled. Its replicas must stay for the next
  /// one: what they have computed would otherwise never be checked.
  bool is_in_open_tie(const std::string& host) const {
    return tied_step_ && suspects_.contains(host);
  }
  bool has_open_tie() const { return tied_step_.has_value(); }
  /// Ends the run if a spare is waited for in vain.
  void look_for_spare();
  void warn_of_unaudited_end();

  /// No worker may start while one of these holds.
  bool waits_for_spare() const { return spare_deadline_.has_value(); }
  bool rolls_back() const { return clean_step_.has_value(); }
  /// Sets the doubtful checkpoints aside. Only while no worker lives.
  Result<void> finish_rollback();
  /// The step of the newest checkpoint at the session's start, or after a rollback.
  std::int64_t saved_before() const { return saved_before_; }

 private:
  /// All replicas report a finding, and the first report counts.
  bool is_news(std::uint64_t incarnation) const;
  std::vector<AuditEvidence> evidence_of(const job::AuditReport& report);
  /// The replacements in a script's failed audit, if all of them differ from the oldest replicas,
  /// while those agree and everybody can repeat its own result. Otherwise none.
  std::vector<int> changed_by_restart(const job::AuditReport& report);
  /// Counts a failed audit, and returns whether the run may go on.
  bool may_roll_back(const AuditVerdict& verdict);
  void blame_hosts(const AuditVerdict& verdict);
  /// Ends all workers, those of `replicas` for this cause.
  void dismiss_all(const std::set<int>& replicas, const char* cause, bool is_planned = true);
  bool two_can_train() const;
  void fail_for_too_many();
  void fail_run(const std::string& reason);
  void begin_rollback(std::int64_t clean_step);

  const RunContext& run_;
  Groups& groups_;
  Cordon& cordon_;
  Stops& stops_;
  std::int64_t saved_before_;
  std::int64_t resumed_step_ = 0;
  std::int64_t trained_step_ = 0;
  std::uint64_t incarnation_given_up_ = 0;    ///< the last history whose state was damaged
  std::optional<std::int64_t> clean_step_;    ///< to go back to, once all workers are dead
  std::optional<std::int64_t> audited_step_;  ///< of the last clean audit of this session
  actor::RestartBudget failures_{
      {.restarts_max = 2 * rollbacks_max + 1, .window = std::chrono::hours(24)}};
  std::string finding_;                     ///< of the last failed audit
  std::set<std::string> suspects_;          ///< its hosts, if it was undecided
  std::set<std::string> faulty_;            ///< hosts; they are cordoned unless no other was left
  std::optional<std::int64_t> tied_step_;   ///< until an audit of it or a later one is clean
  std::set<std::int64_t> differing_steps_;  ///< in which the replicas' states have differed
  bool repeats_unaudited_ = false;
  std::optional<Instant> spare_deadline_;
};

}  // namespace teson::controller

#include "teson/controller/control/audits.h"

#include <algorithm>
#include <map>
#include <system_error>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/file.h"
#include "teson/base/parse_number.h"
#include "teson/controller/control/first_start.h"
#include "teson/controller/storage/resume.h"
#include "teson/job/records.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace {

// Holds the clean step until later checkpoints are set aside, so that a controller that dies
// meanwhile does not resume from one of them.
constexpr const char* rollback_marker = "rollback.unfinished";

// Workers trust what was trained without audits, so their clean step need not have had one.
std::string clean_step_text(const job::RunPaths& paths, std::int64_t step) {
  const auto events = job::read_event_records(paths.events());
  const auto is_its_audit = [step](const job::EventRecord& event) {
    return event.kind == job::EventKind::audit && event.cause == "clean" && event.step == step;
  };
  if (events && std::ranges::any_of(*events, is_its_audit))
    return fmt::format("The last clean audit was after step {}", step);
  if (step == 0) return "No audit has been clean since step 0";
  return fmt::format(
      "No audit has covered the steps up to {}, so they may be corrupt too (--rewind goes back "
      "further)",
      step);
}

// Whether the job has several hosts, but all replicas that train share theirs.
bool lacks_second_host(Groups& groups, bool has_other_hosts) {
  std::set<std::vector<std::string>> placed, training;
  for (const Group& group : groups) {
    if (!group.life.is_vacant()) placed.insert(groups.hosts(group));
    if (group.life.entered_epoch() != 0) training.insert(groups.hosts(group));
  }
  return (has_other_hosts || placed.size() > 1) && training.size() == 1;
}

}  // namespace

Audits::Audits(const RunContext& run, Groups& groups, Cordon& cordon, Stops& stops)
    : run_(run),
      groups_(groups),
      cordon_(cordon),
      stops_(stops),
      saved_before_(newest_checkpoint_step(run.config)) {
  if (const auto text = read_file(run.paths.dir / rollback_marker, 32))
    clean_step_ = parse_number<std::int64_t>(*text);
}

bool Audits::is_news(std::uint64_t incarnation) const {
  return !stops_.has_ended() && incarnation > incarnation_given_up_;
}

// Since a bit of somebody's memory changed, all have added gradients that were computed from it. So
// all go back to a state from before.
void Audits::on_states_differ(const job::StateReport& report) {
  if (!is_news(report.incarnation)) return;
  incarnation_given_up_ = report.incarnation;
  begin_rollback(std::max(resumed_step_, report.clean_step));
  if (!differing_steps_.insert(report.step).second) {
    return stops_.end_at_once(
        {.reason = fmt::format(
             "the replicas' states have differed in step {} again after a rollback, so the likely "
             "cause is the model, not the hardware. Look for a forward pass that changes a buffer "
             "or a parameter (also through .data), or for a nondeterministic update",
             report.step)});
  }
  run_.journal.warning(
      job::Topic::cost,
      "{} in weights or optimizer state (found in step {}): the memory of a machine may be faulty. "
      "All go back to a state from before",
      report.replicas.empty()
          ? "the replicas differ from each other"
          : fmt::format("replica {} differs from the others", fmt::join(report.replicas, ", ")),
      report.step);
  dismiss_all({report.replicas.begin(), report.replicas.end()},
              "its state differs from the others'", /*is_planned=*/false);
}

std::vector<AuditEvidence> Audits::evidence_of(const job::AuditReport& report) {
  std::vector<AuditEvidence> evidence;
  for (const auto& result : report.mismatch) {
    // The mesh knows only the latest life of a replica that has moved or been replaced.
    const Group* const group = groups_.find(result.instance);
    evidence.push_back({result.replica,
                        group != nullptr ? groups_.hosts(*group) : std::vector{result.host},
                        result.digest, result.repeated});
  }
  return evidence;
}

std::vector<int> Audits::changed_by_restart(const job::AuditReport& report) {
  if (!job::is_script(run_.config) || tied_step_) return {};
  std::multimap<std::int64_t, job::AuditReport::Computed> by_age;
  for (const auto& result : report.mismatch) {
    const Group* const group = groups_.find(result.instance);
    if (group == nullptr || result.digest != result.repeated) return {};
    by_age.emplace(group->is_replacement ? group->life.entered_epoch() : -1, result);
  }
  const auto& [first_epoch, oldest] = *by_age.begin();
  std::vector<int> replicas;
  for (const auto& [epoch, result] : by_age) {
    if ((epoch == first_epoch) != (result.digest == oldest.digest)) return {};
    if (epoch != first_epoch) replicas.push_back(result.replica);
  }
  return replicas;
}

void Audits::on_audit(const job::AuditReport& report) {
  if (!is_news(report.incarnation)) return;
  if (report.mismatch.empty()) {
    // A script's replicas on the other hosts may have been given up for differing from these.
    const bool has_other_hosts =
        job::is_script(run_.config) && std::cmp_greater(run_.hosts.count, faulty_.size() + 1);
    if (tied_step_ || !lacks_second_host(groups_, has_other_hosts)) audited_step_ = report.step;
    if (report.step >= tied_step_) tied_step_.reset();
    repeats_unaudited_ &= tied_step_.has_value();
    return run_.journal.audited(report, "clean");
  }
  incarnation_given_up_ = report.incarnation;
  if (const auto replicas = changed_by_restart(report); !replicas.empty()) {
    const std::string text = fmt::format(
        "only replacements (replica {}) computed a different gradient", fmt::join(replicas, ", "));
    begin_rollback(/*clean_step=*/report.clean_step);
    run_.journal.audited(report, text);
    return stops_.end_at_once(
        {.reason = fmt::format(
             "in the audit after step {}, {}. The likely cause is state that the script does not "
             "keep, or an edit, so no host is excluded. Fix that; the same command then resumes "
             "from a checkpoint no later than step {}",
             report.step, text, report.clean_step)});
  }
  const AuditVerdict verdict = judge_audit(evidence_of(report), suspects_);
  finding_ = fmt::format("in the audit after step {}, {}", report.step, verdict.text);
  if (verdict.kind == AuditVerdict::Kind::nondeterministic) {
    run_.journal.audited(report, verdict.text);
    return fail_run(finding_ + ": the model, its data or a kernel is nondeterministic");
  }
  begin_rollback(report.clean_step);
  run_.journal.audited(report, verdict.text);
  run_.journal.warning(
      job::Topic::cost,
      "silent data corruption: {}. {}; rolling back to a checkpoint no later than that", finding_,
      clean_step_text(run_.paths, report.clean_step));
  if (!may_roll_back(verdict)) return fail_for_too_many();
  blame_hosts(verdict);
  const bool is_sure = verdict.kind == AuditVerdict::Kind::faulty;
  audited_step_ = report.clean_step;
  tied_step_ = is_sure ? std::nullopt : std::optional(report.step);
  dismiss_all(verdict.replicas,
              is_sure ? "silent data corruption" : "suspected of silent data corruption");
}

bool Audits::accept_completion(std::int64_t step) {
  if (!tied_step_ || step <= audited_step_) return true;
  if (rolls_back() || stops_.has_ended()) return false;  // it may be reported more than once
  if (!two_can_train()) return true;                     // they would be unaudited again
  const std::string text = fmt::format("steps {} to {} were not audited, although {}",
                                       *audited_step_ + 1, step, finding_);
  begin_rollback(*audited_step_);
  (void)failures_.next(0);
  if (failures_.used(0) > rollbacks_max) {
    fail_run(text + ". An audit takes two replicas");
    return false;
  }
  run_.journal.warning(job::Topic::cost, text + "; rolling back to repeat them");
  repeats_unaudited_ = true;
  dismiss_all({}, "");
  return false;
}

bool Audits::two_can_train() const {
  const auto can_train = [](const Group& group) {
    return !group.life.is_vacant() && group.life.next().stranded == Stranded::no;
  };
  return std::ranges::count_if(groups_, can_train) >= 2;
}

void Audits::dismiss_all(const std::set<int>& replicas, const char* cause, bool is_planned) {
  for (Group& group : groups_) {
    const bool is_named = replicas.contains(group.replica);
    groups_.tell(group, ReplicaLifecycle::Dismissed{is_named ? cause : "goes back with the others",
                                                    is_planned});
  }
  groups_.kill_all();
}

bool Audits::may_roll_back(const AuditVerdict& verdict) {
  (void)failures_.next(0);
  if (failures_.used(0) <= rollbacks_max) return true;
  if (!std::ranges::includes(suspects_, verdict.hosts) || failures_.used(0) > 2 * rollbacks_max)
    return false;
  if (verdict.kind == AuditVerdict::Kind::undecided)
    spare_deadline_ = now() + FirstStart::spare_wait;
  return true;
}

// Suspects are only avoided: a spare that takes the place of one is the missing third host.
void Audits::blame_hosts(const AuditVerdict& verdict) {
  const bool is_sure = verdict.kind == AuditVerdict::Kind::faulty;
  suspects_ = is_sure ? std::set<std::string>() : verdict.hosts;
  for (const std::string& host : verdict.hosts)
    cordon_.on_unhealthy(host, finding_);
  if (!is_sure || !run_.acts_on_health()) return;
  faulty_.insert(verdict.hosts.begin(), verdict.hosts.end());
  const auto is_faulty = [this](const std::string& host) { return faulty_.contains(host); };
  const bool has_others = run_.workers.census(is_faulty).healthy > 0;
  for (const std::string& host : verdict.hosts) {
    cordon_.remember(host, finding_);
    if (has_others) cordon_.add(host, Cordon::Reason::miscomputes);
  }
}

void Audits::look_for_spare() {
  if (!spare_deadline_) return;
  const hosts::HostCensus census = run_.acts_on_health() ? cordon_.census() : hosts::HostCensus();
  if (census.healthy == 0 && census.may_grow && now() < *spare_deadline_) return;
  spare_deadline_.reset();
  if (census.healthy == 0) fail_for_too_many();
}

void Audits::fail_for_too_many() {
  fail_run(fmt::format(
      "{} audits failed within a day; {}. If events.jsonl names the same hosts each time, resume "
      "on others. Otherwise the model, its data or a kernel may be nondeterministic",
      failures_.used(0), finding_));
}

// The hosts that audits have blamed may be healthy, so later sessions give them another chance.
void Audits::fail_run(const std::string& reason) {
  if (!faulty_.empty()) (void)cordon_.remembered().acquit(faulty_);
  stops_.end_at_once({.reason = reason + ". Fix that, or resume with cluster.audit_cost = 0"});
}

void Audits::warn_of_unaudited_end() {
  if (!recovery_policy(run_.config).owns_quorum) return;  // torchft's groups are never audited.
  if (!run_.journal.has_repeatable_bits()) return;        // The run has said that audits are off.
  const job::RunEnd& end = stops_.outcome();
  // The second replica may never have arrived.
  const job::ClusterSection& cluster = run_.config.cluster;
  if (!audited_step_ && cluster.replicas > 1 && cluster.audit_cost > 0 && cluster.fault_tolerance)
    audited_step_ = saved_before_;
  const bool serves_calls = job::serves_calls(run_.config);
  const std::int64_t last = serves_calls ? trained_step_ : end.step;
  if (end.kind == job::EndKind::failed || last <= audited_step_.value_or(last)) return;
  std::string need = fmt::format(
      "two replicas that train at the same time{}. Set cluster.min_replicas = 2 to wait for both",
      run_.hosts.count > 1 ? " on different hosts" : "");
  if (job::is_script(run_.config) && end.kind == job::EndKind::completed &&
      end.step != run_.journal.steps_planned()) {
    need =
        "a last step that is known in advance. Give each job.steps() an iterable that has a "
        "length, and do not leave it early";
  }
  if (serves_calls) need = "a later step on two replicas, and the actor has stopped before one";
  run_.journal.warning(job::Topic::not_checked, "steps {} to {} were not audited, which takes {}",
                       *audited_step_ + 1, last, need);
}

void Audits::begin_rollback(std::int64_t clean_step) {
  resumed_step_ = 0;
  clean_step_ = std::min(clean_step, clean_step_.value_or(clean_step));
  const auto saved =
      write_file_atomic(run_.paths.dir / rollback_marker, std::to_string(*clean_step_));
  if (!saved)
    run_.journal.warning(
        job::Topic::not_checked,
        "a later session would not finish this rollback: " + saved.error().message);
}

Result<void> Audits::finish_rollback() {
  if (!clean_step_) return {};
  if (const auto kept = set_aside_after(run_.config, *clean_step_); !kept)
    return fail(kept.error().in("setting doubtful checkpoints aside"));
  // The witness of a clean checkpoint records the step after it, which may be corrupt.
  std::error_code code;
  std::filesystem::remove_all(run_.paths.witnesses(), code);
  // So may the gradients in a replicated actor's journal be.
  if (const auto journal = run_.paths.dir / "journal"; std::filesystem::exists(journal, code))
    TESON_TRY_VOID(write_file_atomic(journal / "rolled_back", ""));
  run_.workers.set_right();
  saved_before_ = std::min(saved_before_, newest_checkpoint_step(run_.config));
  clean_step_.reset();
  const auto marker = run_.paths.dir / rollback_marker;
  std::filesystem::remove(marker, code);
  if (code) return fail_errno("remove", marker, code.value());
  return sync_folder(run_.paths.dir);
}

}  // namespace teson::controller

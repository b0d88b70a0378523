// What follows silent data corruption: a verdict on the hosts, and a rollback.

#include <algorithm>
#include <system_error>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/parse_number.h"
#include "teson/cluster/control/audit_verdict.h"
#include "teson/cluster/control/controller.h"
#include "teson/cluster/resume.h"
#include "teson/job/records.h"

namespace teson::cluster {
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

}  // namespace

std::vector<AuditEvidence> Controller::audit_evidence(const job::AuditReport& report) const {
  std::vector<AuditEvidence> evidence;
  for (const auto& result : report.mismatch) {
    const auto replica = static_cast<std::size_t>(result.replica);
    std::vector<std::string> hosts;
    // The mesh knows only the latest life of a replica that has moved or been replaced.
    if (replica < groups_.size() && groups_[replica].instance == result.instance) {
      for (std::size_t shard = 0; shard < shards(); ++shard)
        hosts.push_back(mesh_->host(replica * shards() + shard));
    } else {
      hosts.push_back(result.host);
    }
    evidence.push_back({result.replica, std::move(hosts), result.digest, result.repeated});
  }
  return evidence;
}

void Controller::on_audit(const job::AuditReport& report) {
  if (ending_ || end_ || report.incarnation <= incarnation_given_up_) return;  // all replicas tell
  if (report.mismatch.empty()) {
    audited_step_ = report.step;
    return journal_.audited(report, "clean");
  }
  incarnation_given_up_ = report.incarnation;
  const AuditVerdict verdict = judge_audit(audit_evidence(report), audit_budget_.suspects());
  const std::string found =
      fmt::format("in the audit after step {}, {}", report.step, verdict.text);
  if (verdict.kind == AuditVerdict::Kind::nondeterministic) {
    journal_.audited(report, verdict.text);
    return fail_for_audits(found + ": the model, its data or a kernel is nondeterministic");
  }
  resumed_step_ = 0;
  begin_rollback(report.clean_step);
  journal_.audited(report, verdict.text);
  journal_.warning(
      fmt::format("silent data corruption: {}. {}; rolling back to a checkpoint no later than that",
                  found, clean_step_text(folder_.paths(), report.clean_step)));
  audit_finding_ = found;
  if (audit_budget_.failed(verdict) == AuditBudget::Answer::give_up)
    return fail_for_too_many_audits();
  blame_hosts(verdict, found);
  const char* const cause = verdict.kind == AuditVerdict::Kind::faulty
                                ? "silent data corruption"
                                : "suspected of silent data corruption";
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    const bool is_named = verdict.replicas.contains(static_cast<int>(replica));
    tell(replica, ReplicaLifecycle::Dismissed{is_named ? cause : "goes back with the others",
                                              /*is_planned=*/true});
  }
  kill_all_groups();
}

// Suspects are only avoided: a spare that takes the place of one is the missing third host.
void Controller::blame_hosts(const AuditVerdict& verdict, const std::string& reason) {
  const bool is_sure = verdict.kind == AuditVerdict::Kind::faulty;
  for (const std::string& host : verdict.hosts)
    on_sick_host(host, reason, false);
  if (!is_sure || !hosts_ || hosts_wanted_.health != HealthMode::act) return;
  const bool has_others = hosts_
                              ->census([&](const std::string& host) {
                                return verdict.hosts.contains(host) || miscomputing_.contains(host);
                              })
                              .healthy > 0;
  for (const std::string& host : verdict.hosts) {
    miscomputing_.insert(host);
    remember_bad_host(host, reason);
    if (!has_others) continue;
    cordoned_by_audits_.insert(host);
    system_->cordon_host(host);
  }
}

void Controller::look_for_tie_breaker() {
  if (!audit_budget_.waits_for_spare()) return;
  HostCensus census;
  if (blame() != Blame::job)
    census = hosts_->census([this](const std::string& host) { return is_unhealthy(host); });
  if (audit_budget_.look_for_spare(census.healthy, census.may_grow) == AuditBudget::Answer::give_up)
    fail_for_too_many_audits();
}

void Controller::fail_for_too_many_audits() {
  fail_for_audits(fmt::format(
      "{} audits failed within a day; {}. If events.jsonl names the same hosts each time, resume "
      "on others. Otherwise the model, its data or a kernel may be nondeterministic",
      audit_budget_.failures(), audit_finding_));
}

void Controller::warn_of_unaudited_end() {
  if (!end_ || end_->kind == job::EndKind::failed ||
      end_->step <= audited_step_.value_or(end_->step))
    return;
  journal_.warning(fmt::format("steps {} to {} were not audited, which takes two replicas",
                               *audited_step_ + 1, end_->step));
}

// The hosts that audits have blamed may be healthy, so later sessions give them another chance.
void Controller::fail_for_audits(const std::string& reason) {
  if (!miscomputing_.empty()) (void)bad_hosts_.acquit(miscomputing_);
  end({.kind = job::EndKind::failed,
       .reason = reason + ". Fix that, or resume with cluster.audit_cost = 0"});
  kill_all_groups();
}

void Controller::begin_rollback(std::int64_t clean_step) {
  clean_step_ = std::min(clean_step, clean_step_.value_or(clean_step));
  const auto written =
      write_file_atomic(folder_.paths().dir / rollback_marker, std::to_string(*clean_step_));
  if (!written)
    journal_.warning("a later session would not finish this rollback: " + written.error().message);
}

void Controller::recall_rollback() {
  if (const auto text = read_file(folder_.paths().dir / rollback_marker, 32))
    clean_step_ = parse_number<std::int64_t>(*text);
}

Result<void> Controller::finish_rollback() {
  if (!clean_step_) return {};
  if (const auto kept = set_aside_after(config_, *clean_step_); !kept)
    return fail(kept.error().in("setting doubtful checkpoints aside"));
  if (hosts_) hosts_->set_right();
  saved_before_ = std::min(saved_before_, newest_checkpoint_step(config_));
  clean_step_.reset();
  const auto marker = folder_.paths().dir / rollback_marker;
  std::error_code code;
  std::filesystem::remove(marker, code);
  if (code) return fail_errno(fmt::format("remove '{}'", marker.string()), code.value());
  return sync_folder(folder_.paths().dir);
}

}  // namespace teson::cluster

#include "teson/controller/telemetry/run_journal.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/counted.h"
#include "teson/controller/recovery_policy.h"
#include "teson/job/logged_metrics.h"
#include "teson/job/size_event.h"
#include "teson/report/progress.h"

namespace teson::controller {
namespace {

using job::EventKind;

// A process whose connection has ended is most often dead, and its exit says why: until then.
constexpr Duration cause_wait = std::chrono::milliseconds(50);
constexpr Duration waiting_interval_max = std::chrono::minutes(1);

// These figures are the report's own, so that the two agree.
void sum_up_run(const std::vector<job::EventRecord>& events, job::Summary& summary) {
  const report::Timeline timeline = report::make_timeline(events);
  summary.goodput = timeline.time.goodput();
  summary.restarts_total = timeline.restarts;
  summary.steps_lost_total = timeline.time.steps_lost();
  summary.seconds_total = timeline.seconds();
  summary.has_earlier_sessions = timeline.sessions.size() > 1;
  const report::SavedStep saved = report::newest_checkpoint(events);
  summary.checkpoint_step = saved.step;
  summary.checkpoint_kind = saved.kind;
}

}  // namespace

RunJournal::RunJournal(const job::RunPaths& paths, const job::Config& config,
                       const job::FaultPlan& faults, RunRecords::Files files,
                       job::RecordTotals totals)
    : paths_(paths),
      config_(config),
      faults_(faults),
      summary_(config, std::move(totals)),
      console_(config, summary_),
      records_(std::move(files), [this](std::string_view text) { console_.message(text); }) {
  // Faults that fired in an earlier session are not this one's.
  for (const auto& fault : faults.faults) {
    if (job::claimed_at(paths.faults(), fault)) injections_noted_.insert(fault.name());
  }
}

Result<std::unique_ptr<RunJournal>> RunJournal::open(const job::RunPaths& paths,
                                                     const job::Config& config,
                                                     const job::FaultPlan& faults) {
  // A damaged line must not cost the run. Where it was one of the ledger, its samples are missing
  // in the account at the end.
  job::RecordTotals totals(paths, config);
  std::vector mended{job::set_aside_damaged_lines<job::EventRecord>(paths.events())};
  if (!totals.update()) {
    mended.push_back(job::set_aside_damaged_lines<job::StepRecord>(paths.metrics()));
    mended.push_back(job::set_aside_damaged_lines<job::LedgerLine>(paths.ledger()));
  }
  auto storage = std::make_unique<StorageThread>();
  TESON_TRY(auto metrics, RecordFile::open(*storage, paths.metrics()));
  TESON_TRY(auto events, RecordFile::open(*storage, paths.events()));
  TESON_TRY(auto ledger, RecordFile::open(*storage, paths.ledger()));
  for (const auto& damaged : mended)
    TESON_TRY_VOID(damaged);
  TESON_TRY_VOID(totals.update());  // a last line may have been completed
  std::unique_ptr<RunJournal> journal(new RunJournal(
      paths, config, faults,
      {paths.dir, std::move(storage), std::move(metrics), std::move(events), std::move(ledger)},
      std::move(totals)));
  for (const auto& damaged : mended) {
    if (damaged->count == 0) continue;
    journal->warning(job::Topic::not_checked,
                     "{}; damaged lines ({}) were moved to '{}', and the run goes on",
                     damaged->first, damaged->count, damaged->kept.string());
  }
  return journal;
}

void RunJournal::write(job::EventRecord event, std::optional<Instant> at) {
  write_waiting();
  const Instant now = teson::now();
  event.at = at.value_or(now);
  event.wall_ns = wall_ns() - (now - event.at).count();
  records_.write(event);
  console_.show(event);
  if (monitor_ != nullptr) monitor_->alerts().add(event);
}

void RunJournal::write_waiting() {
  const auto waiting = std::exchange(waiting_, std::nullopt);
  if (!waiting) return;
  // The live report of a young session needs it more often.
  waiting_due_ = now() + std::min((now() - summary_.began()) / 20, waiting_interval_max);
  write({.kind = EventKind::waited, .stall_ms = 1000 * waiting->seconds}, waiting->until);
}

void RunJournal::served(const job::ServiceReport& report) {
  waiting_ = {now(), waiting_.value_or(Waiting()).seconds + report.waiting_seconds};
  if (step_start_) step_start_->waiting_seconds += report.waiting_seconds;
  if (now() >= waiting_due_) write_waiting();
  if (monitor_ != nullptr) monitor_->alerts().served();
}

void RunJournal::started(const std::string& how, const std::string& successor) {
  job::EventRecord event{.kind = EventKind::started, .host = successor, .cause = how};
  // A session that was killed could not record how far it had come.
  if (const auto newest = report::newest_step(paths_); newest && newest->record.wall_ns != 0) {
    event.stall_ms = to_ms(Duration(wall_ns() - newest->record.wall_ns));
    event.newest_step = newest->record.step;
  }
  write(event);
}

Result<void> RunJournal::switch_run(const std::filesystem::path& aside,
                                    const std::filesystem::path& back) {
  TESON_TRY_VOID(records_.exchange(aside, back));
  summary_.reread();
  write({.kind = EventKind::started, .cause = back.empty() ? "new" : "resumed"}, summary_.began());
  return {};
}

void RunJournal::model_built(std::int64_t parameters, std::string_view device) {
  if (!execution_class_) execution_class_ = device;
  if (parameters == 0 || std::exchange(model_told_, true)) return;
  utilization_ = plan::Utilization(config_, parameters, device);
  if (is_checking()) return;
  console_.message(fmt::format("model:  {} {}",
                               console::format_count(static_cast<double>(parameters)),
                               job::is_script(config_) ? "trainable parameters" : "parameters"));
}

void RunJournal::resumed(std::int64_t step, const std::string& checkpoint,
                         const job::RestartPhases& phases) {
  write({.kind = EventKind::resumed,
         .step = step,
         .cause = checkpoint,
         .is_planned = is_restart_planned_,
         .phases = phases});
}

void RunJournal::spawned(int replica, Instant at) {
  // Fixed members have no epochs that would tell.
  if (!config_.cluster.fault_tolerance) alive_.insert(replica);
  if (spawned_once_.insert(replica).second) return;
  announce(replica);
  summary_.restarted();
  failures_.spawned(replica, at);
  coming_back_.insert(replica);
}

// A worker notes the instant of a planned fault in a file, since it cannot say anything afterwards.
void RunJournal::note_injections(std::int64_t step_max) {
  for (const auto& fault : faults_.faults) {
    if (fault.step > step_max || injections_noted_.contains(fault.name())) continue;
    const auto claimed = job::claimed_at(paths_.faults(), fault);
    if (!claimed) continue;
    const Instant at = now() - Duration(wall_ns() - *claimed);
    injections_noted_.insert(fault.name());
    // Nobody dies of a gradient.
    if (fault.kind != job::FaultKind::nan) failures_.injected(fault.replica, at);
    write({.kind = EventKind::injected, .replica = fault.replica, .cause = fault.name()}, at);
  }
}

void RunJournal::injected(int replica, const std::string& what, Instant at) {
  failures_.injected(replica, at);
  write({.kind = EventKind::injected, .replica = replica, .cause = what}, at);
}

// False if this death has been heard of.
bool RunJournal::count_failure(int replica, const std::string& cause, Instant at) {
  note_injections();
  const std::size_t before = failures_.rows().size();
  failures_.died(replica, cause, at);
  alive_.erase(replica);
  coming_back_.erase(replica);
  return failures_.rows().size() > before;
}

void RunJournal::lost(int replica, Instant at) {
  if (count_failure(replica, "its connection ended", at))
    unannounced_[replica] = now() + cause_wait;
}

void RunJournal::died(int replica, const std::string& cause, Instant at,
                      std::optional<job::FailureKind> kind, std::optional<int> rank) {
  if (count_failure(replica, cause, at)) {
    unannounced_[replica] = at;
  } else if (unannounced_.contains(replica)) {
    failures_.cause_known(replica, cause);
  }
  announce(replica, kind, rank);
}

void RunJournal::announce(int replica, std::optional<job::FailureKind> kind,
                          std::optional<int> rank) {
  if (unannounced_.erase(replica) == 0) return;
  const auto& rows = failures_.rows();
  const auto row = std::find_if(rows.rbegin(), rows.rend(),
                                [&](const auto& each) { return each.replica == replica; });
  write({.kind = EventKind::failure,
         .replica = replica,
         .step = row->step,
         .cause = row->cause,
         .detect_ms = row->detect_ms,
         .stall_ms = summary_.stall_ms(row->detected),
         .newest_step = std::min(row->step, summary_.figures().steps),
         .failure_kind = kind.value_or(job::failure_kind_of(row->cause)),
         .rank = rank},
        row->detected);
}

void RunJournal::epoch_started(std::uint64_t epoch, const std::vector<int>& members,
                               std::int64_t base_step, Instant at) {
  failures_.started(epoch, members, at);
  if (!step_start_) step_start_ = StepStart{at, epoch};
  alive_ = {members.begin(), members.end()};
  const std::string cause = fmt::format("replicas {}", fmt::join(members, " "));
  write({.kind = EventKind::epoch, .step = base_step, .epoch = epoch, .cause = cause}, at);
}

job::StepRecord RunJournal::with_derived_metrics(const job::StepReport& report) const {
  job::StepRecord step = report.step;
  // A worker times only its last attempt at a step, but the gradients computed before a membership
  // change are kept. A replica that has just joined cannot know when the step began.
  // After a restart from a checkpoint nothing is kept, and that time counts for the failure.
  const bool has_restarted = report.incarnation > incarnation_ && summary_.has_steps();
  if (!has_restarted && step_start_ && step_start_->epoch != step.epoch) {
    step.waiting_seconds = std::max(step.waiting_seconds, step_start_->waiting_seconds);
    const double seconds = to_seconds(report.committed - step_start_->at) - step.waiting_seconds;
    if (seconds > step.seconds) step.tokens_per_s *= step.seconds / seconds;
    step.seconds = std::max(step.seconds, seconds);
  }
  step.wall_ns = wall_ns() - (now() - report.committed).count();
  step.tflops = utilization_.tflops(step.tokens_per_s);
  step.mfu = utilization_.mfu(step.tokens_per_s);
  return step;
}

void RunJournal::committed(const job::StepReport& report) {
  if (report.incarnation < incarnation_) return;  // of a history that was lost meanwhile
  const job::StepRecord step = with_derived_metrics(report);
  const Instant at = report.committed;
  note_injections(step.step);
  failures_.committed(step.step, step.epoch, at);
  summary_.note_memory(report.replica, report.memory_peaks);
  if (!report.nondeterministic_operator.empty() && std::exchange(has_repeatable_bits_, false)) {
    warning(job::Topic::not_checked,
            "{} has no deterministic kernel, so another run may round differently, and audits "
            "are off. Failures still lose no step. --deterministic stops at such an operator",
            report.nondeterministic_operator);
  }
  if (coming_back_.erase(report.replica) > 0) {
    failures_.rejoined(report.replica, at);
    write({.kind = EventKind::rejoin, .replica = report.replica, .step = step.step}, at);
  }
  const bool is_new_history = std::exchange(incarnation_, report.incarnation) < report.incarnation;
  if (is_new_history || step.step > saving_step().value_or(step.step)) console_.set_saving({});
  const bool goes_back = is_new_history && summary_.has_steps();
  if (!goes_back && step.step <= summary_.figures().steps) return;
  if (goes_back) evaluated_ = std::min(evaluated_, step.step - 1);
  step_start_ = StepStart{at, step.epoch};
  last_step_skipped_ = step.skipped;
  const bool had_diverged = has_diverged_;
  if (!step.is_empty) has_diverged_ = step.has_diverged();
  if (step.skipped) {
    warning(job::Topic::as_under_torchrun,
            "step {}: the loss or the gradient is not finite; the step was skipped", step.step);
  } else if (has_diverged_ && !had_diverged && !recovery_policy(config_).owns_checkpoints) {
    warning(job::Topic::as_under_torchrun, "step {}: the loss is not finite", step.step);
  } else if (has_diverged_ && !had_diverged) {
    warning(job::Topic::as_under_torchrun,
            "step {}: the loss and the gradient are not finite. While that lasts, "
            "periodic checkpoints pause, so that a good one remains",
            step.step);
  }
  if (execution_class_ && !execution_class_->empty())
    write({.kind = EventKind::hardware,
           .step = step.step,
           .cause = std::exchange(*execution_class_, {})});
  records_.write(step, report.ledger, goes_back);
  summary_.committed(step, at, goes_back);
  // While the storage stalls, reading would hold up the controller.
  constexpr std::int64_t steps_per_update = 256;
  if (step.step % steps_per_update == 0 && storage().wait()) summary_.catch_up();
  if (job::is_script(config_)) summary_.planned(report.steps_planned);
  if (monitor_ != nullptr) monitor_->alerts().add(step);
  console_.show(step);
  draw_progress();
}

void RunJournal::evaluated(std::int64_t step, double loss, std::span<const double> entries) {
  if (step <= evaluated_) return;
  evaluated_ = step;
  write({.kind = EventKind::evaluation, .step = step, .loss = loss});
  if (entries.empty() || entries.size() != config_.data.validation.size()) return;
  job::LoggedMetrics losses{.step = step, .values = {}};
  for (std::size_t i = 0; i < entries.size(); ++i)
    losses.values["validation: " + config_.data.validation[i]] = entries[i];
  (void)job::log_metrics({job::run_dir(config_)}, losses);  // The run goes on without a chart.
}

void RunJournal::checkpoint(const job::CheckpointReport& report) {
  if (saving_step() == report.step) console_.set_saving({});
  const EventKind kind = report.written ? EventKind::checkpoint : EventKind::warning;
  write({.kind = kind,
         .step = report.step,
         .cause = report.text,
         .stall_ms = 1000 * report.stall_seconds,
         .is_snapshot = report.is_snapshot,
         .topic = report.written ? std::nullopt : std::optional(job::Topic::checkpoint_failed)});
  // Told once, not with each checkpoint.
  if (report.trouble != checkpoint_trouble_ && !report.trouble.empty())
    warning(job::Topic::cost, report.trouble);
  checkpoint_trouble_ = report.trouble;
}

void RunJournal::placed(const std::string& host, const std::set<int>& replicas) {
  const std::string cause = fmt::format("replicas {}", fmt::join(replicas, " "));
  write({.kind = EventKind::placed, .host = host, .cause = cause});
}

void RunJournal::evidence(const std::string& host, std::optional<int> replica,
                          const std::string& reason) {
  write({.kind = EventKind::evidence, .host = host, .replica = replica, .cause = reason});
  const std::string first_line = reason.substr(0, reason.find('\n'));
  console_.message(replica ? fmt::format("replica {} hangs: {}; events.jsonl has its stack",
                                         *replica, first_line)
                           : fmt::format("host '{}' is unhealthy: {}", host, reason));
}

void RunJournal::audited(const job::AuditReport& report, const std::string& outcome) {
  const double ms = to_ms(report.duration);
  write({.kind = EventKind::audit, .step = report.step, .cause = outcome, .audit_ms = ms});
}

void RunJournal::slow(const job::SlowReport& report, const std::string& host) {
  const std::string cause = fmt::format(
      "slow: its steps take {:.1f} times as long as those of the others, most of it in phase {}",
      report.ratio, report.phase);
  write({.kind = EventKind::evidence, .host = host, .replica = report.replica, .cause = cause});
  console_.message(fmt::format("replica {} on '{}' is {}", report.replica, host, cause));
}

void RunJournal::decided(int replica, const std::string& host,
                         const reliability::Decision& decision) {
  std::string cause(to_string(decision.action));
  if (!decision.why.empty()) cause += fmt::format(": {}", decision.why);
  write({.kind = EventKind::decision, .host = host, .replica = replica, .cause = cause});
  if (decision.action == reliability::Action::stay && !decision.why.empty())
    console_.message(
        fmt::format("{} stays on '{}': {}", name_of_replica(config_, replica), host, decision.why));
  if (decision.action > reliability::Action::move && !alive_.contains(replica))
    console_.show_recovery(decision.action);
}

void RunJournal::acted(int replica, const std::string& host, reliability::Action action) {
  const std::string cause(to_string(action));
  write({.kind = EventKind::action, .host = host, .replica = replica, .cause = cause});
  if (action != reliability::Action::move) return;
  console_.message(fmt::format("{} moves to '{}'", name_of_replica(config_, replica), host));
  coming_back_.insert(replica);
}

void RunJournal::resized(int replicas) {
  summary_.resized(replicas);
  const std::int64_t step = summary_.has_steps() ? summary_.figures().steps : committed_before();
  write({.kind = EventKind::decision, .step = step, .cause = job::size_cause(replicas)});
  console_.message(fmt::format("scaled to {}", counted(replicas, "replica")));
}

void RunJournal::drained(const std::string& host, bool is_drained) {
  write({.kind = EventKind::decision, .host = host, .cause = is_drained ? "drain" : "undrain"});
  console_.message(
      fmt::format("host '{}' {}", host, is_drained ? "is draining" : "may be used again"));
}

void RunJournal::readmitted(const std::string& host) {
  write({.kind = EventKind::decision, .host = host, .cause = "readmit"});
  console_.message(fmt::format("host '{}' is healthy again", host));
}

void RunJournal::added(int replica, const std::string& host) {
  spawned_once_.insert(replica);
  write({.kind = EventKind::action, .host = host, .replica = replica, .cause = "add"});
  console_.message(fmt::format("replica {} is starting on '{}'", replica, host));
}

void RunJournal::joined(int replica) {
  console_.message(fmt::format("replica {} has joined", replica));
}

void RunJournal::left(int replica, const std::string& host, std::int64_t step) {
  write({.kind = EventKind::action,
         .host = host,
         .replica = replica,
         .step = step,
         .cause = "leave"});
  console_.message(fmt::format("replica {} left '{}' after step {}", replica, host, step));
}

void RunJournal::vacated(int replica) {
  announce(replica);
  failures_.spawned(replica, now());  // so that the next failure under this number counts
  alive_.erase(replica);
  coming_back_.erase(replica);
}

void RunJournal::warning_about(const std::string& host, job::Topic topic, std::string_view text) {
  write({.kind = EventKind::warning, .host = host, .cause = std::string(text), .topic = topic});
}

void RunJournal::show(std::string_view lines) {
  console_.show_lines(lines);
}

void RunJournal::refused(std::string_view text) {
  write({.kind = EventKind::refused, .cause = std::string(text)});
}

void RunJournal::draw_progress() {
  console_.draw_progress(utilization_, static_cast<int>(alive_.size()),
                         static_cast<int>(failures_.rows().size()), coming_back_);
}

void RunJournal::tick() {
  const Instant now = teson::now();
  for (const auto& [replica, due] : std::map(unannounced_))
    if (due <= now) announce(replica);
  if (monitor_ != nullptr) {
    for (const std::string& text : monitor_->tick())
      warning(job::Topic::cost, text);
  }
  console_.tick();
  draw_progress();
}

std::optional<Instant> RunJournal::next_tick() const {
  std::optional<Instant> next;
  for (const auto& [replica, at] : unannounced_)
    next = next ? std::min(*next, at) : at;
  return next;
}

Result<void> RunJournal::finish(const job::RunEnd& end, job::Summary& summary) {
  note_injections();
  while (!unannounced_.empty())
    announce(unannounced_.begin()->first);
  draw_progress();
  console_.finish();
  summary_.ended(end, failures_.rows());
  // Whatever the records are worth by now, the summary is written.
  records_.sync_steps();
  const auto ledger_warning = summary_.read_records(paths_);
  summary = summary_.figures();
  summary.has_diverged = has_diverged_;
  summary.faults_unfired = job::unfired(paths_.faults(), faults_);
  if (ledger_warning && !ledger_warning->empty()) warning(job::Topic::not_checked, *ledger_warning);
  if (!summary.faults_unfired.empty())
    warning(job::Topic::not_checked, job::unfired_text(summary.faults_unfired));
  for (const auto& row : failures_.rows()) {
    write({.kind = EventKind::recovered,
           .replica = row.replica,
           .step = row.step,
           .cause = row.cause,
           .detect_ms = row.detect_ms,
           .fence_ms = row.fence_ms,
           .reconfigure_ms = row.reconfigure_ms,
           .commit_ms = row.commit_ms,
           .rejoin_ms = row.rejoin_ms});
  }
  write({.kind = EventKind::finished,
         .step = summary.steps,
         .cause = summary.status,
         .stall_ms = summary_.stall_ms(now())});
  storage().wait(std::nullopt);
  if (const auto events = job::read_event_records(paths_.events())) sum_up_run(*events, summary);
  if (monitor_ != nullptr) monitor_->finished(summary.status, summary.reason);
  TESON_TRY_VOID(job::write_summary(summary, paths_.summary()));
  TESON_TRY_VOID(ledger_warning);
  return records_.finish();
}

}  // namespace teson::controller

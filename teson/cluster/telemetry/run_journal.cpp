#include "teson/cluster/telemetry/run_journal.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include "teson/job/sample_ledger.h"

namespace teson::cluster {
namespace {

// A process whose connection has ended is most often dead, and its exit says why: until then.
constexpr Duration cause_wait = std::chrono::milliseconds(50);
constexpr double seconds_to_go_by = 2;

console::LiveLine::Options live_options() {
  console::LiveLine::Options options;
  options.fd = STDERR_FILENO;
  options.terminal = console::LiveLine::is_terminal(STDERR_FILENO);
  return options;
}

bool counts_samples(const job::Config& config) {
  return config.batch.sequence_length == 1;
}

}  // namespace

RunJournal::RunJournal(const job::RunPaths& paths, const job::Config& config,
                       const job::FaultPlan& faults)
    : paths_(paths), config_(config), faults_(faults), live_(live_options()), began_(now()) {}

Result<std::unique_ptr<RunJournal>> RunJournal::open(const job::RunPaths& paths,
                                                     const job::Config& config,
                                                     const job::FaultPlan& faults) {
  std::unique_ptr<RunJournal> journal(new RunJournal(paths, config, faults));
  // A damaged line must not cost the run. Where it was one of the ledger, its samples are missing
  // in the account at the end.
  const Result<job::DamagedLines> mended[] = {
      job::set_aside_damaged_lines<job::StepRecord>(paths.metrics()),
      job::set_aside_damaged_lines<job::EventRecord>(paths.events()),
      job::set_aside_damaged_lines<job::LedgerLine>(paths.ledger())};
  TESON_TRY(journal->metrics_, job::RecordWriter::open(paths.metrics()));
  TESON_TRY(journal->events_, job::RecordWriter::open(paths.events()));
  TESON_TRY(journal->ledger_lines_, job::RecordWriter::open(paths.ledger()));
  // Faults that fired in an earlier session are not this one's.
  for (const auto& fault : faults.faults) {
    if (job::claimed_at(paths.faults(), fault)) journal->injections_noted_.insert(fault.name());
  }
  for (const auto& damaged : mended) {
    TESON_TRY_VOID(damaged);
    if (damaged->count == 0) continue;
    journal->warning(fmt::format("{}; damaged lines ({}) were moved to '{}', and the run goes on",
                                 damaged->first, damaged->count, damaged->kept.string()));
  }
  TESON_TRY(const auto before, job::read_step_records(paths.metrics()));
  if (!before.empty()) journal->newest_before_ = before.back().step;
  return journal;
}

void RunJournal::note_outcome(const Result<void>& written) {
  if (written && write_failed_ && missing_lines() == 0) {
    write_failed_ = false;
    live_.message("teson: the records are written again; none is missing");
  }
  if (written || write_failed_) return;
  write_failed_ = true;
  live_.message(
      fmt::format("teson: {}; training goes on, its records are kept until they can be "
                  "written",
                  written.error().message));
}

std::int64_t RunJournal::missing_lines() const {
  return metrics_->missing() + events_->missing() + ledger_lines_->missing();
}

void RunJournal::write(const job::EventRecord& record) {
  note_outcome(events_->write(record));
}

job::EventRecord RunJournal::event(job::EventKind kind, std::optional<Instant> at) const {
  const Instant now = teson::now();
  job::EventRecord record;
  record.kind = kind;
  record.at = at.value_or(now);
  record.wall_ns = wall_ns() - (now - record.at).count();
  return record;
}

void RunJournal::started(const std::string& how) {
  auto record = event(job::EventKind::started);
  record.cause = how;
  write(record);
}

void RunJournal::model_built(std::int64_t parameters, std::string_view device) {
  if (std::exchange(model_told_, true)) return;
  utilization_ = plan::Utilization(config_, parameters, device);
  live_.message(
      fmt::format("model:  {} parameters", console::format_count(static_cast<double>(parameters))));
}

// Only the steps so far tell how large the batches of a function are.
double RunJournal::tokens_left() const {
  const double per_step = config_.data.function.empty()
                              ? static_cast<double>(job::tokens_per_step(config_))
                              : static_cast<double>(tokens_) / static_cast<double>(step_);
  return static_cast<double>(config_.train.steps - step_) * per_step;
}

// Once there is something to go by: not the first step, which is slower.
void RunJournal::tell_expected_time(Instant at) {
  const double seconds = to_seconds(at - first_commit_);
  if (time_told_ || seconds < seconds_to_go_by || tokens_here_ == 0) return;
  time_told_ = true;
  const std::int64_t left = config_.train.steps - step_;
  if (left <= 0) return;
  const double rate = static_cast<double>(tokens_here_) / seconds;
  live_.message(fmt::format("time:   about {} for the {} steps that are left, at {} {} a second",
                            console::format_seconds(tokens_left() / rate), left,
                            console::format_count(rate),
                            counts_samples(config_) ? "samples" : "tokens"));
}

// A second copy of the records: where it cannot be written, they tell of it.
void RunJournal::show_in_tensorboard(std::int64_t step, const std::vector<Scalar>& scalars) {
  if (!std::exchange(event_file_tried_, true)) {
    if (auto made = EventFile::create(paths_.dir, wall_ns())) event_file_ = std::move(*made);
    if (event_file_) (void)event_file_->start_at(wall_ns(), step);
  }
  if (event_file_ && !event_file_->write(wall_ns(), step, scalars)) event_file_.reset();
}

void RunJournal::resumed(std::int64_t step, const std::string& checkpoint) {
  auto record = event(job::EventKind::resumed);
  record.step = step;
  record.cause = checkpoint;
  write(record);
  live_.message(fmt::format("resumed from step {} ({})", step, checkpoint));
}

void RunJournal::spawned(int replica, Instant at) {
  // Fixed members have no epochs that would tell.
  if (!config_.cluster.fault_tolerance) alive_.insert(replica);
  if (spawned_once_.insert(replica).second) return;
  announce(replica);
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
    note_injection(fault.replica, fault.name(), at);
  }
}

void RunJournal::note_injection(int replica, const std::string& what, Instant at) {
  auto record = event(job::EventKind::injected, at);
  record.replica = replica;
  record.cause = what;
  write(record);
}

void RunJournal::injected(int replica, const std::string& what, Instant at) {
  failures_.injected(replica, at);
  note_injection(replica, what, at);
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

void RunJournal::died(int replica, const std::string& cause, Instant at) {
  if (count_failure(replica, cause, at)) {
    unannounced_[replica] = at;
  } else if (unannounced_.contains(replica)) {
    failures_.cause_known(replica, cause);
  }
  announce(replica);
}

void RunJournal::announce(int replica) {
  if (unannounced_.erase(replica) == 0) return;
  const auto& rows = failures_.rows();
  const auto row = std::find_if(rows.rbegin(), rows.rend(),
                                [&](const auto& each) { return each.replica == replica; });
  auto record = event(job::EventKind::failure, row->detected);
  record.replica = replica;
  record.step = row->step;
  record.cause = row->cause;
  record.detect_ms = row->detect_ms;
  write(record);
  live_.message(fmt::format("replica {} failed after step {}: {}", replica, row->step, row->cause));
}

void RunJournal::fenced(std::uint64_t epoch, Instant at) {
  failures_.fenced(epoch, at);
}

void RunJournal::epoch_started(std::uint64_t epoch, const std::vector<int>& members,
                               std::int64_t base_step, Instant at) {
  failures_.started(epoch, members, at);
  if (!step_start_) step_start_ = StepStart{at, epoch};
  alive_ = {members.begin(), members.end()};
  auto record = event(job::EventKind::epoch, at);
  record.epoch = epoch;
  record.step = base_step;
  record.cause = fmt::format("replicas {}", fmt::join(members, " "));
  write(record);
}

void RunJournal::came_back(int replica, std::int64_t step, Instant at) {
  failures_.rejoined(replica, at);
  auto record = event(job::EventKind::rejoin, at);
  record.replica = replica;
  record.step = step;
  write(record);
  live_.message(fmt::format("replica {} is back at step {}", replica, step));
}

// A worker times only its last attempt at a step, but the gradients computed before a membership
// change are kept. A replica that has just joined cannot know when the step began.
job::StepRecord RunJournal::with_all_attempts(const job::StepReport& report) const {
  job::StepRecord step = report.step;
  if (!step_start_ || step_start_->epoch == step.epoch) return step;
  const double seconds = to_seconds(report.committed - step_start_->at);
  if (seconds > step.seconds) {
    step.tokens_per_s *= step.seconds / seconds;
    step.seconds = seconds;
  }
  return step;
}

void RunJournal::committed(const job::StepReport& report) {
  job::StepRecord step = with_all_attempts(report);
  step.tflops = utilization_.tflops(step.tokens_per_s);
  step.mfu = utilization_.mfu(step.tokens_per_s);
  const Instant at = report.committed;
  if (report.incarnation < incarnation_) return;  // of a history that was lost meanwhile
  note_injections(step.step);
  failures_.committed(step.step, step.epoch, at);
  note_memory(report.replica, report.memory_peaks);
  if (coming_back_.erase(report.replica) > 0) came_back(report.replica, step.step, at);
  if (first_step_ && report.incarnation > incarnation_) {
    steps_lost_ += std::max<std::int64_t>(0, step_ - (step.step - 1));
    step_ = step.step - 1;
    if (event_file_) (void)event_file_->start_at(wall_ns(), step.step);
    evaluated_ = std::min(evaluated_, step_);
    tokens_ = step.tokens - (config_.data.function.empty()
                                 ? job::tokens_per_step(config_)
                                 : std::llround(step.tokens_per_s * step.seconds));
  }
  if (report.incarnation > incarnation_ || step.step > saving_.value_or(step.step)) saving_.reset();
  incarnation_ = report.incarnation;
  if (first_step_ && step.step <= step_) return;
  if (!first_step_) {
    first_step_ = step.step;
    first_commit_ = at;
    steps_lost_ = std::max<std::int64_t>(0, newest_before_ - (step.step - 1));
  } else {
    tokens_here_ += step.tokens - tokens_;
    // Reports may arrive in bursts, so times are averaged rather than rates.
    const double now = std::max(to_seconds(at - *last_commit_), step.seconds) /
                       static_cast<double>(std::max<std::int64_t>(step.tokens - tokens_, 1));
    if (now > 0) rate_ = 1 / (rate_ == 0 ? now : 0.9 / rate_ + 0.1 * now);
  }
  last_commit_ = at;
  step_start_ = StepStart{at, step.epoch};
  step_ = step.step;
  tokens_ = step.tokens;
  // A step without a token to learn has none.
  if (step.skipped || std::isfinite(step.loss)) loss_ = step.loss;
  last_step_skipped_ = step.skipped;
  if (step.skipped) {
    warning(fmt::format("step {}: the loss or the gradient is not finite; the step was skipped",
                        step.step));
  }
  note_outcome(metrics_->write(step));
  note_outcome(ledger_lines_->write(report.ledger));
  show_in_tensorboard(step.step, {{"loss", step.loss},
                                  {"learning_rate", step.learning_rate},
                                  {"gradient_norm", step.gradient_norm},
                                  {"tokens_per_s", step.tokens_per_s},
                                  {"replicas", static_cast<double>(step.replicas)}});
  tell_expected_time(at);
  live_.update(progress());
}

void RunJournal::evaluated(std::int64_t step, double loss) {
  if (step <= evaluated_) return;
  evaluated_ = step;
  auto record = event(job::EventKind::evaluation);
  record.step = step;
  record.loss = loss;
  write(record);
  show_in_tensorboard(step, {{"validation_loss", loss}});
  live_.message(fmt::format("step {}: validation loss {:.4f}", step, loss));
}

void RunJournal::checkpoint(const job::CheckpointReport& report) {
  if (saving_ == report.step) saving_.reset();
  auto record = event(report.written ? job::EventKind::checkpoint : job::EventKind::warning);
  record.step = report.step;
  record.cause = report.text;
  write(record);
  if (!report.written)
    live_.message(fmt::format("teson: no checkpoint of step {}: {}", report.step, report.text));
  if (wanted_after_ && report.written && report.step > *wanted_after_) {
    wanted_after_.reset();
    live_.message(fmt::format("checkpoint of step {}: {}", report.step, report.text));
  }
  // Told once, not with each checkpoint.
  if (report.trouble != checkpoint_trouble_ && !report.trouble.empty()) warning(report.trouble);
  checkpoint_trouble_ = report.trouble;
}

void RunJournal::saving(std::int64_t step) {
  saving_ = step;
  saving_since_ = now();
  saving_notice_ = {};
}

void RunJournal::warning(std::string_view text) {
  auto record = event(job::EventKind::warning);
  record.cause = text;
  write(record);
  live_.message(fmt::format("teson: {}", text));
}

void RunJournal::show(std::string_view lines) {
  for (std::size_t end = 0; (end = lines.find('\n')) != std::string_view::npos;) {
    live_.message(lines.substr(0, end));
    lines.remove_prefix(end + 1);
  }
}

void RunJournal::refused(std::string_view text) {
  auto record = event(job::EventKind::refused);
  record.cause = text;
  write(record);
}

console::Progress RunJournal::progress() const {
  console::Progress progress;
  progress.step = step_;
  progress.steps = config_.train.steps;
  progress.loss = loss_;
  progress.tokens_per_s = rate_;
  progress.counts_samples = counts_samples(config_);
  progress.tflops = utilization_.tflops(rate_);
  progress.mfu = utilization_.mfu(rate_);
  progress.replicas_alive = static_cast<int>(alive_.size());
  progress.replicas = replicas_;
  progress.failures = static_cast<int>(failures_.rows().size());
  if (rate_ > 0) progress.seconds_left = tokens_left() / rate_;
  if (!coming_back_.empty())
    progress.note = coming_back_.size() == 1
                        ? fmt::format("replica {} is coming back", *coming_back_.begin())
                        : fmt::format("replicas {} are coming back", fmt::join(coming_back_, ", "));
  return progress;
}

void RunJournal::tick() {
  const Instant now = teson::now();
  for (const auto& [replica, due] : std::map(unannounced_))
    if (due <= now) announce(replica);
  if (saving_ && saving_notice_.failed("", now)) {
    live_.message(fmt::format("the checkpoint of step {} is being written, for {:.0f} s by now",
                              *saving_, to_seconds(now - saving_since_)));
  }
  if (first_step_) live_.update(progress());
}

std::optional<Instant> RunJournal::next_tick() const {
  std::optional<Instant> next;
  for (const auto& [replica, at] : unannounced_)
    next = next ? std::min(*next, at) : at;
  return next;
}

// The newest evaluation of the history that counts, and the failures of all sessions.
void RunJournal::sum_up_events(job::Summary& summary) const {
  summary.failures_total = static_cast<std::int64_t>(failures_.rows().size());
  const auto events = job::read_event_records(paths_.events());
  if (!events) return;
  summary.failures_total = 0;
  for (const auto& each : *events) {
    if (each.kind == job::EventKind::failure) ++summary.failures_total;
    if (each.kind == job::EventKind::rewound && summary.val_loss_step > each.step) {
      summary.val_loss.reset();
      summary.val_loss_step.reset();
    }
    if (each.kind != job::EventKind::evaluation || !each.step || !each.loss) continue;
    if (*each.step > summary.steps) continue;
    summary.val_loss = each.loss;
    summary.val_loss_step = each.step;
  }
}

void RunJournal::note_memory(int replica, const std::vector<std::int64_t>& peaks) {
  for (std::size_t shard = 0; shard < peaks.size(); ++shard) {
    std::int64_t& peak = memory_peaks_[{replica, static_cast<int>(shard)}];
    peak = std::max(peak, peaks[shard]);
  }
}

void RunJournal::sum_up(const job::RunEnd& end, job::Summary& summary) const {
  summary.status = to_string(end.kind);
  summary.reason = end.reason;
  summary.weights_sha256 = end.weights_sha256;
  summary.unigram_entropy = end.unigram_entropy;
  summary.steps = step_;
  summary.steps_planned = config_.train.steps;
  summary.steps_lost = steps_lost_;
  summary.tokens = tokens_;
  summary.replicas = replicas_;
  for (const auto& [worker, peak] : memory_peaks_)
    summary.memory_peaks.push_back(peak);
  summary.seconds = to_seconds(now() - began_);
  if (first_step_ && *last_commit_ > first_commit_) {
    summary.tokens_per_s =
        static_cast<double>(tokens_here_) / to_seconds(*last_commit_ - first_commit_);
  }
  summary.failures = failures_.rows();
  summary.faults_unfired = job::unfired(paths_.faults(), faults_);
}

Result<void> RunJournal::finish(const job::RunEnd& end, job::Summary& summary) {
  note_injections();
  while (!unannounced_.empty())
    announce(unannounced_.begin()->first);
  if (first_step_) live_.update(progress());
  live_.finish();
  note_memory(end.replica, end.memory_peaks);
  sum_up(end, summary);
  // Whatever the records are worth by now, the summary is written.
  note_outcome(metrics_->sync());
  note_outcome(ledger_lines_->sync());
  const auto counted = count_records(summary);
  if (!summary.faults_unfired.empty()) warning(job::unfired_text(summary.faults_unfired));
  write_last_events(summary);
  TESON_TRY_VOID(job::write_summary(summary, paths_.summary()));
  TESON_TRY_VOID(counted);
  const auto synced = events_->sync();
  if (const auto missing = missing_lines(); missing > 0)
    live_.message(fmt::format("teson: {} lines of the records are missing for good", missing));
  return synced;
}

Result<void> RunJournal::count_records(job::Summary& summary) {
  TESON_TRY(const auto steps, job::read_step_records(paths_.metrics()));
  const auto finite = [](double loss) {
    return std::isfinite(loss) ? std::optional(loss) : std::nullopt;
  };
  if (!steps.empty() && step_ == 0) {
    summary.steps = steps.back().step;
    summary.tokens = steps.back().tokens;
  }
  // Steps beyond the newest one are of a history that was lost.
  for (const auto& step : steps) {
    if (step.step > summary.steps) break;
    if (!summary.loss_first) summary.loss_first = finite(step.loss);
    if (step.skipped || std::isfinite(step.loss)) summary.loss_last = finite(step.loss);
    if (step.skipped) ++summary.steps_skipped;
  }
  sum_up_events(summary);
  const auto& batch = config_.batch;
  job::LedgerPlan plan;
  plan.steps = summary.steps;
  plan.lanes = batch.lanes;
  plan.samples_per_lane = std::int64_t{batch.microbatches} * batch.sequences;
  TESON_TRY(const auto check, job::check_ledger(paths_.ledger(), plan));
  summary.samples_planned = check.samples_planned;
  summary.samples_used = check.samples_used;
  // The ledger takes a function's batch for batch.sequences samples; workers count the real ones.
  if (!config_.data.function.empty()) {
    summary.samples_used = summary.tokens / batch.sequence_length;
    summary.samples_planned += summary.samples_used - check.samples_used;
  }
  // Elastic runs leave lanes out on purpose.
  if (config_.train.mode == job::Mode::exact && !check.complete()) {
    warning(fmt::format("the ledger accounts for {} of {} samples: {}", check.samples_used,
                        check.samples_planned,
                        check.problems.empty() ? "lines are missing" : check.problems.front()));
  }
  return {};
}

void RunJournal::write_last_events(const job::Summary& summary) {
  for (const auto& row : failures_.rows()) {
    auto record = event(job::EventKind::recovered);
    record.replica = row.replica;
    record.step = row.step;
    record.cause = row.cause;
    record.detect_ms = row.detect_ms;
    record.fence_ms = row.fence_ms;
    record.reconfigure_ms = row.reconfigure_ms;
    record.commit_ms = row.commit_ms;
    record.rejoin_ms = row.rejoin_ms;
    write(record);
  }
  auto record = event(job::EventKind::finished);
  record.step = summary.steps;
  record.cause = summary.status;
  write(record);
}

}  // namespace teson::cluster

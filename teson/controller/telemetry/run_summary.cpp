#include "teson/controller/telemetry/run_summary.h"

#include <algorithm>
#include <cmath>

#include <fmt/format.h>

#include "teson/job/sample_ledger.h"
#include "teson/report/timeline.h"

namespace teson::controller {

RunSummary::RunSummary(const job::Config& config, job::RecordTotals totals)
    : config_(config),
      totals_(std::move(totals)),
      committed_before_(totals_.furthest_step()),
      summary_{.steps_planned = config.train.steps, .replicas = config.cluster.replicas} {
  if (job::is_script(config)) planned(0);
}

void RunSummary::reread() {
  (void)totals_.update();
  committed_before_ = totals_.furthest_step();
}

void RunSummary::planned(std::int64_t steps) {
  const std::int64_t limit = config_.train.steps;
  summary_.steps_planned = steps > 0                     ? std::min(steps, limit)
                           : limit == job::steps_unknown ? 0
                                                         : limit;
}

void RunSummary::committed(const job::StepRecord& step, Instant at, bool goes_back) {
  const std::int64_t newest = has_steps() ? summary_.steps : committed_before_;
  summary_.steps_lost += std::max<std::int64_t>(0, newest - (step.step - 1));
  if (has_steps()) {
    std::int64_t tokens = step.tokens - summary_.tokens;
    if (goes_back) {
      tokens = config_.data.function.empty() && !job::is_script(config_)
                   ? job::tokens_per_step(config_)
                   : std::llround(step.tokens_per_s * step.seconds);
    }
    tokens_timed_ += tokens;
    waiting_seconds_ += step.waiting_seconds;
    // Reports may arrive in bursts, so times are averaged rather than rates.
    const double per_token = std::max(to_seconds(at - last_commit_), step.seconds) /
                             static_cast<double>(std::max<std::int64_t>(tokens, 1));
    double& rate = recent_tokens_per_s_;
    if (per_token > 0 && step.tokens > 0)
      rate = 1 / (rate == 0 ? per_token : 0.9 / rate + 0.1 * per_token);
    double& seconds = recent_step_seconds_;
    seconds = seconds == 0 ? step.seconds : 0.9 * seconds + 0.1 * step.seconds;
  }
  first_commit_ = first_commit_.value_or(at);
  last_commit_ = at;
  summary_.steps = step.step;
  summary_.tokens = step.tokens;
  if (seconds_trained() > 0)
    summary_.tokens_per_s = static_cast<double>(tokens_timed_) / seconds_trained();
}

void RunSummary::note_memory(int replica, const std::vector<std::int64_t>& peaks) {
  for (std::size_t shard = 0; shard < peaks.size(); ++shard) {
    std::int64_t& peak = memory_peaks_[{replica, static_cast<int>(shard)}];
    peak = std::max(peak, peaks[shard]);
  }
}

void RunSummary::ended(const job::RunEnd& end, const std::vector<job::FailureRow>& failures) {
  summary_.status = to_string(end.kind);
  // The last steps count even if their reports were lost.
  if (end.kind == job::EndKind::completed) summary_.steps = std::max(summary_.steps, end.step);
  summary_.reason = end.reason;
  summary_.weights_sha256 = end.weights_sha256;
  summary_.unigram_entropy = end.unigram_entropy;
  summary_.seconds = to_seconds(now() - began_);
  summary_.failures = failures;
  note_memory(end.replica, end.memory_peaks);
  for (const auto& [worker, peak] : memory_peaks_)
    summary_.memory_peaks.push_back(peak);
}

Result<std::string> RunSummary::read_records(const job::RunPaths& paths) {
  const auto updated = totals_.update();
  if (totals_.furthest_step() > 0 && !has_steps()) {
    summary_.steps = std::max(summary_.steps, totals_.furthest_step());
    summary_.tokens = totals_.furthest_tokens();
  }
  const job::LedgerCheck check = totals_.sum_up(summary_);
  read_events(paths);
  TESON_TRY_VOID(updated);
  return take_ledger(check);
}

// The newest evaluation of the history that counts, and the failures of all sessions.
void RunSummary::read_events(const job::RunPaths& paths) {
  const auto events = job::read_event_records(paths.events());
  summary_.failures_total = events ? 0 : std::ssize(summary_.failures);
  if (!events) return;
  for (const auto& each : *events) {
    if (each.kind == job::EventKind::failure || report::is_takeover(each))
      ++summary_.failures_total;
    if (each.kind == job::EventKind::rewound && summary_.val_loss_step > each.step) {
      summary_.val_loss.reset();
      summary_.val_loss_step.reset();
    }
    if (each.kind != job::EventKind::evaluation || !each.step || !each.loss) continue;
    if (*each.step > summary_.steps) continue;
    summary_.val_loss = each.loss;
    summary_.val_loss_step = each.step;
  }
}

Result<std::string> RunSummary::take_ledger(const job::LedgerCheck& check) {
  const auto& batch = config_.batch;
  // The ledger of a script counts items, of which nobody knows the size.
  if (job::is_script(config_))
    return check.complete() ? "" : "the ledger is incomplete: " + check.problems.front();
  summary_.samples_planned = check.samples_planned;
  summary_.samples_used = check.samples_used;
  // The ledger takes the batch of a function, or of an earlier stage, for the configured one.
  // Workers count the real samples.
  if (!config_.data.function.empty() || !config_.data.drawn.empty()) {
    summary_.samples_used = summary_.tokens / batch.sequence_length;
    summary_.samples_planned += summary_.samples_used - check.samples_used;
  }
  // Elastic runs leave lanes out on purpose, but never steps.
  const bool is_exact = config_.train.mode == job::Mode::exact;
  if (is_exact ? check.complete() : check.steps_missing == 0) return "";
  return fmt::format(
      "the ledger accounts for {} of {} samples: {}", check.samples_used, check.samples_planned,
      is_exact && !check.problems.empty() ? check.problems.front() : "steps are missing");
}

}  // namespace teson::controller

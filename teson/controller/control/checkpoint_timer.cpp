#include "teson/controller/control/checkpoint_timer.h"

#include <algorithm>
#include <utility>

#include "teson/job/duration.h"
#include "teson/job/python_batches.h"

namespace teson::controller {
namespace {

constexpr double validation_interval_per_cost = 60;
// 12 bytes each, at 600 MB/s for each rank that writes.
constexpr double presumed_parameters_per_second = 50e6;
constexpr std::size_t timed_commits_max = 64;

double validation_steps(const job::Config& config) {
  if (!job::has_validation(config)) return 0;
  // A forward pass is a third of a microbatch's work.
  return config.train.evaluate_batches / (3.0 * config.batch.lanes * config.batch.microbatches);
}

}  // namespace

double presumed_checkpoint_seconds(std::int64_t parameters, int shards) {
  return static_cast<double>(parameters) / (presumed_parameters_per_second * shards);
}

CheckpointTimer::CheckpointTimer(const job::Config& config, const FailureRate& rate)
    : rate_(rate),
      validates_all_(config.checkpoint.keep_best > 0),
      enabled_(config.checkpoint.interval != "off"),
      every_(config.checkpoint.every),
      fixed_(job::parse_duration(config.checkpoint.interval)),
      shards_(config.cluster.workers_per_replica()),
      validation_steps_(validation_steps(config)) {}

void CheckpointTimer::entered(std::int64_t parameters) {
  has_unsaved_calls_ |= std::exchange(pending_, false);
  step_ = -1;
  calm_.reset();
  requested_.reset();
  if (!write_seconds_) write_seconds_ = presumed_checkpoint_seconds(parameters, shards_);
}

bool CheckpointTimer::committed(std::int64_t step, double seconds, Instant at, bool is_validating) {
  if (!since_) since_ = validated_ = at;
  if (commits_.size() < timed_commits_max || commits_.contains(step)) commits_[step] = at;
  if (std::exchange(step_, step) == step) return false;  // every replica reports it
  step_seconds_ = seconds;
  const Commit commit{step, at - waited_};
  if (!calm_) calm_ = commit;
  if (requested_ && !pending_) measure_stall(commit);
  // The workers write those of checkpoint.every unasked, so only their stall is measured.
  const bool is_due = enabled_ ? to_seconds(at - *since_) >= interval_seconds(is_validating, at)
                               : every_ > 0 && (step + 1) % every_ == 0;
  if (pending_ || !is_due) return false;
  pending_ = true;
  requested_ = commit;
  since_ = at;
  commits_.clear();
  has_unsaved_calls_ = false;
  return enabled_;
}

bool CheckpointTimer::served(const job::ServiceReport& report, Instant at) {
  if (!since_) since_ = validated_ = at;
  waited_ += from_seconds(report.waiting_seconds);
  const auto calls_before = std::exchange(calls_, report.calls);
  has_unsaved_calls_ |= calls_before.value_or(report.calls) != report.calls;
  if (!enabled_ || pending_ || !has_unsaved_calls_) return false;
  if (to_seconds(at - *since_) < interval_seconds(/*is_validating=*/false, at)) return false;
  pending_ = true;
  since_ = at;
  commits_.clear();
  has_unsaved_calls_ = false;
  return true;
}

void CheckpointTimer::measure_stall(Commit commit) {
  const Commit calm = *std::exchange(calm_, commit);
  const Commit requested = *std::exchange(requested_, {});
  if (requested.step <= calm.step) return;
  const double pace =
      to_seconds(requested.at - calm.at) / static_cast<double>(requested.step - calm.step);
  const double delay = to_seconds(commit.at - requested.at) -
                       pace * static_cast<double>(commit.step - requested.step);
  // A longer delay has another cause, such as a script's evaluation.
  stall_seconds_ = std::clamp(delay, 0.0, write_seconds_.value_or(0));
}

bool CheckpointTimer::ended(std::int64_t step, bool written, Instant at, Duration copy_time) {
  const bool is_automatic = std::exchange(pending_, false) && enabled_ && !fixed_;
  if (const auto commit = commits_.find(step); written && commit != commits_.end()) {
    // One stall of the storage must not stop checkpoints for hours.
    const double seconds = std::max(0.0, to_seconds(at - commit->second + copy_time));
    write_seconds_ = std::min(seconds, 2 * last_write_seconds_.value_or(seconds));
    last_write_seconds_ = seconds;
  }
  since_ = at;
  has_unsaved_calls_ |= !written;
  if (is_automatic && !validates_all_ &&
      to_seconds(at - validated_) < validation_interval_seconds())
    return false;
  validated_ = at;
  return true;
}

double CheckpointTimer::interval_seconds(bool is_validating, Instant at) const {
  if (fixed_) return to_seconds(*fixed_);
  const double best = rate_.best_interval_seconds(stall_seconds_, write_seconds_.value_or(0), at);
  // Newer checkpoints would have that one removed while it is read.
  return is_validating || validates_all_ ? std::max(best, validation_interval_seconds()) : best;
}

// Reading a checkpoint is taken to cost as much as writing it.
double CheckpointTimer::validation_interval_seconds() const {
  return validation_interval_per_cost *
         (write_seconds_.value_or(0) + validation_steps_ * step_seconds_);
}

}  // namespace teson::controller

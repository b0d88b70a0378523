#include "teson/cluster/control/checkpoint_timer.h"

#include <algorithm>

#include "teson/job/duration.h"
#include "teson/job/python_batches.h"

namespace teson::cluster {
namespace {

constexpr double auto_interval_seconds_min = 30;
constexpr double interval_per_cost = 60;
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

CheckpointTimer::CheckpointTimer(const job::Config& config)
    : enabled_(config.checkpoint.interval != "off"),
      fixed_(job::parse_duration(config.checkpoint.interval)),
      shards_(config.cluster.workers_per_replica()),
      validation_steps_(validation_steps(config)) {}

void CheckpointTimer::entered(std::int64_t parameters) {
  pending_ = false;
  if (!write_seconds_) write_seconds_ = presumed_checkpoint_seconds(parameters, shards_);
}

bool CheckpointTimer::committed(std::int64_t step, double seconds, Instant at) {
  if (!since_) since_ = at;
  if (commits_.size() < timed_commits_max || commits_.contains(step)) commits_[step] = at;
  if (!enabled_ || pending_ || to_seconds(at - *since_) < interval_seconds(seconds)) return false;
  pending_ = true;
  since_ = at;
  commits_.clear();
  return true;
}

void CheckpointTimer::ended(std::int64_t step, bool written, Instant at) {
  pending_ = false;
  if (const auto commit = commits_.find(step); written && commit != commits_.end()) {
    // One stall of the storage must not stop checkpoints for hours.
    const double seconds = to_seconds(at - commit->second);
    write_seconds_ = std::min(seconds, 2 * last_write_seconds_.value_or(seconds));
    last_write_seconds_ = seconds;
  }
  since_ = at;
}

double CheckpointTimer::interval_seconds(double step_seconds) const {
  if (fixed_) return to_seconds(*fixed_);
  const double cost = write_seconds_.value_or(0) + validation_steps_ * step_seconds;
  return std::max(auto_interval_seconds_min, interval_per_cost * cost);
}

}  // namespace teson::cluster

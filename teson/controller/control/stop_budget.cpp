#include "teson/controller/control/stop_budget.h"

#include <algorithm>
#include <chrono>

#include "teson/controller/control/checkpoint_timer.h"
#include "teson/controller/recovery_policy.h"
#include "teson/job/model_kind.h"

namespace teson::controller {
namespace {

constexpr std::size_t recent_steps = 8;
constexpr Duration commit_spacing = std::chrono::milliseconds(100);
constexpr std::size_t sampled_commits_max = 1 << 16;
// After its workers the controller must exit too.
constexpr Duration exit_time = std::chrono::seconds(10);
// These are low on purpose: a long grace period costs nothing, since the run exits once it has
// saved.
constexpr double gpu_flops = 150e12;
constexpr double core_flops = 20e9;
constexpr double unknown_model_seconds = 120;
// The size of a script's own checkpoint is not known until it has written one.
constexpr Duration foreign_checkpoint_grace_min = std::chrono::minutes(10);

bool has_fixed_grace(const job::Config& config) {
  return config.cluster.grace_seconds != job::ClusterSection{}.grace_seconds;
}

}  // namespace

void StopBudget::entered(std::int64_t parameters) {
  presumed_seconds_ =
      presumed_checkpoint_seconds(parameters, config_.cluster.workers_per_replica());
}

void StopBudget::committed(std::int64_t step, double seconds, Instant at) {
  if (std::exchange(step_, step) == step) return;  // every replica reports it
  step_seconds_.push_back(seconds);
  longest_step_seconds_ = std::max(longest_step_seconds_, seconds);
  if (step_seconds_.size() > recent_steps) step_seconds_.pop_front();
  if (commits_.empty() || at - commits_.back().second >= commit_spacing)
    commits_.emplace_back(step, at);
  if (commits_.size() > sampled_commits_max) commits_.pop_front();
}

void StopBudget::checkpoint_written(std::int64_t step, Instant at) {
  const auto commit = std::find_if(commits_.rbegin(), commits_.rend(),
                                   [step](const auto& each) { return each.first <= step; });
  if (commit != commits_.rend()) checkpoint_seconds_ = to_seconds(at - commit->second);
}

std::optional<Duration> StopBudget::measured() const {
  if (!checkpoint_seconds_) return std::nullopt;
  return from_seconds(std::ranges::min(step_seconds_) + *checkpoint_seconds_);
}

Duration StopBudget::needed() const {
  const double step = step_seconds_.empty() ? 0 : std::ranges::max(step_seconds_);
  return from_seconds(2 * (step + checkpoint_seconds_.value_or(presumed_seconds_)));
}

Duration StopBudget::grace() const {
  const Duration configured = from_seconds(config_.cluster.grace_seconds);
  if (has_fixed_grace(config_)) return configured;
  // A script may be in an evaluation, which counts as a part of its next step.
  const Duration pause = from_seconds(job::is_script(config_) ? longest_step_seconds_ : 0);
  const Duration least =
      !recovery_policy(config_).owns_checkpoints ? foreign_checkpoint_grace_min : configured;
  return std::max({least, needed() + pause, notice_ - exit_time});
}

Duration expected_grace(const job::Config& config) {
  const double configured = config.cluster.grace_seconds;
  if (!recovery_policy(config).owns_checkpoints && !has_fixed_grace(config))
    return from_seconds(unknown_model_seconds);
  // The job may get GPUs in ways that are not seen here, and a step on CPUs can take hours.
  if (has_fixed_grace(config) || config.train.device == job::DeviceKind::automatic)
    return from_seconds(configured);
  const auto shape = job::model_shape(config);
  const bool is_unread = !config.train.init_from.empty() && !config.model.layers;
  if (!shape || !job::is_built_in(config) || is_unread) return from_seconds(unknown_model_seconds);
  const std::int64_t parameters = job::parameter_count(*shape);
  const double flops =
      config.train.device == job::DeviceKind::cuda ? gpu_flops : core_flops * config.train.threads;
  const double step = 6.0 * static_cast<double>(parameters) *
                      static_cast<double>(job::tokens_per_step(config)) /
                      (flops * config.cluster.workers());
  const double checkpoint =
      presumed_checkpoint_seconds(parameters, config.cluster.workers_per_replica());
  return from_seconds(std::clamp(2 * (step + checkpoint), configured, 3600.0));
}

}  // namespace teson::controller

#include "teson/controller/control/stops.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <utility>

#include <fmt/format.h>

#include "teson/base/signal_name.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/storage/resume.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace {

// A job that reaches its time limit is not requeued, so it must exit before.
constexpr Duration requeue_time = std::chrono::seconds(10);
// A worker that is in the middle of a step may need this long to be ended.
constexpr Duration worker_exit_time = std::chrono::seconds(5);

job::RunEnd stopped(std::string reason) {
  return {.kind = job::EndKind::stopped, .reason = std::move(reason)};
}

}  // namespace

void Stops::end(job::RunEnd end) {
  if (end_) return;
  end_ = std::move(end);
  if (end_->kind == job::EndKind::stopped && end_->reason.empty())
    end_->reason = time_is_over_ ? "the time that --time gave is over" : requeue_reason_;
  if (!failure_ || end_->kind == job::EndKind::failed) return;
  end_->kind = job::EndKind::failed;
  end_->reason = failure_->reason;
  end_->users_mistake = failure_->users_mistake;
}

void Stops::on_finished(job::RunEnd end) {
  forgo_witness();
  if (!end_ && end.kind == job::EndKind::stopped && job::is_script(run_.config))
    witness_deadline_ = kill_deadline_ ? *kill_deadline_ - worker_exit_time : grace_end();
  this->end(std::move(end));
}

void Stops::end_at_once(job::RunEnd end) {
  this->end(std::move(end));
  groups_.kill_all();
}

void Stops::give_up(std::string reason, bool users_mistake) {
  if (failure_ || end_) return;
  job::RunEnd failed{.kind = job::EndKind::failed,
                     .reason = std::move(reason),
                     .users_mistake = users_mistake && !run_.first_commit};
  if (!run_.first_commit || !groups_.any_trains()) return end(std::move(failed));
  run_.journal.warning(
      job::Topic::stopping,
      failed.reason + "; replicas that can finish the step end there, with a checkpoint");
  failure_ = std::move(failed);
  for (Group& group : groups_)
    groups_.tell(group, ReplicaLifecycle::Scheduled{});
  boundary_deadline_ = grace_end();
  stop_at_boundary();
}

void Stops::requeue(const std::string& reason, bool with_checkpoint) {
  requeue_reason_ = reason;
  if (!with_checkpoint) {
    run_.journal.warning(job::Topic::stopping, reason);
    return end_at_once(stopped(""));
  }
  run_.journal.warning(job::Topic::stopping,
                       reason + ": ending at the next step boundary, with a checkpoint");
  // No scheduler counts the seconds, so the checkpoint may take as long as it needs.
  boundary_deadline_ = grace_end();
  stop_at_boundary();
}

Instant Stops::grace_end() {
  grace_ = budget_.grace();
  if (allocation_end_ && *allocation_end_ - requeue_time > now())
    grace_ = std::min(grace_, *allocation_end_ - requeue_time - now());
  return now() + grace_;
}

void Stops::stop_in_time(const std::string& why) {
  const char* const how = !recovery_policy(run_.config).owns_checkpoints
                              ? ": stopping the script"
                              : ": ending at the next step boundary, with a checkpoint";
  // That is how a replicated actor's program ends it.
  if (!is_stopping_ && !job::serves_calls(run_.config))
    run_.journal.warning(job::Topic::stopping, why + how);
  if (!kill_deadline_) kill_deadline_ = grace_end();
  stop_at_boundary();
  end_if_nobody_lives();  // all wait for machines
}

void Stops::stop_at_boundary() {
  is_stopping_ = true;
  run_.workers.stop_at_boundary();
}

void Stops::end_if_nobody_lives() {
  if (is_stopping_ && groups_.all_have_ended())
    end(stopped("the last worker ended before a step boundary"));
}

void Stops::limit_wait_for_quorum(int replicas_required) {
  if (!is_stopping_ || kill_deadline_ || boundary_deadline_) return;
  const auto may_train = [](const Group& group) {
    const auto& restart = group.life.next();
    const bool will_restart = restart.at && restart.stranded == Stranded::no;
    const bool lives = group.life.phase() != ReplicaLifecycle::Phase::ended || group.predecessor;
    return lives || group.respawn || will_restart;
  };
  if (std::ranges::count_if(groups_, may_train) < replicas_required)
    boundary_deadline_ = grace_end();
}

void Stops::on_signal(int signal) {
  // The time that it was given is no wish to end at once.
  if (std::exchange(time_is_over_, false)) is_stopping_ = false;
  if (is_stopping_ && signal == SIGINT)
    return end_at_once(stopped("interrupted twice; the newest checkpoint is older"));
  if (!recovery_policy(run_.config).owns_checkpoints && run_.workers.exist())
    return stop_in_time(signal_name(signal));
  // There is nothing to save, and perhaps nobody who comes to a boundary.
  if (!run_.first_commit) return end_at_once(stopped("before the first step of this session"));
  if (signal != SIGINT) return stop_in_time(signal_name(signal));
  run_.journal.warning(
      job::Topic::stopping,
      "interrupted: ending at the next step boundary, with a checkpoint; once more ends at once");
  stop_at_boundary();
  end_if_nobody_lives();
}

void Stops::on_allocation_cancelled() {
  stops_for_allocation_end_ = false;
  requeue_reason_.clear();
  end(stopped("the job of its machines was cancelled; the newest checkpoint counts"));
}

void Stops::look_up_allocation_end() {
  if (const auto left = run_.scheduler != nullptr ? run_.scheduler->time_left() : std::nullopt)
    allocation_end_ = now() + *left;
}

void Stops::on_checkpoint_written(std::int64_t step) {
  budget_.checkpoint_written(step, now());
  script_has_saved_ = !recovery_policy(run_.config).owns_checkpoints;
  // After a slow last checkpoint, the workers still need time to exit.
  if (boundary_deadline_ && step >= run_.step) boundary_deadline_ = grace_end();
  warn_of_short_notice();
}

void Stops::look_at_time_limit() {
  if (!time_limit_ || now() < *time_limit_) return;
  time_limit_.reset();
  if (is_stopping_ || end_) return;
  time_is_over_ = true;
  if (!run_.first_commit)
    return end_at_once(
        stopped("the time that --time gave was over before the first step of this session"));
  stop_at_boundary();
  end_if_nobody_lives();
}

void Stops::look_at_limits() {
  look_at_time_limit();
  if (!allocation_end_ || is_stopping_) return;
  // The scheduler's signal comes at a time that was fixed before anything had been measured.
  Duration lead = budget_.needed() + 2 * requeue_time;
  // The next allocation may have other nodes, so the checkpoint must also reach this host.
  if (run_.hosts.from_here) lead += std::max(budget_.needed(), 2 * run_.workers.copy_time());
  if (now() + lead < *allocation_end_) return;
  look_up_allocation_end();  // the limit may have been extended
  if (now() + lead + requeue_time < *allocation_end_) return;
  stops_for_allocation_end_ = true;
  stop_in_time("the job's time limit is near");
}

// A slow disk is no reason to lose the last checkpoint, unless whoever sent a signal counts the
// seconds.
void Stops::enforce_grace(Instant now) {
  const auto saving = run_.journal.saving_step();
  const auto is_over = [now](std::optional<Instant> end) { return end && now >= *end; };
  if (!is_over(kill_deadline_) && (saving || !is_over(boundary_deadline_))) return;
  end_at_once(stopped(
      fmt::format("{} within {:g} s (cluster.grace_seconds); the newest checkpoint is older",
                  saving ? fmt::format("the checkpoint of step {} was not written", *saving)
                         : "no step boundary came",
                  to_seconds(grace_))));
}

Instant Stops::deadline() const {
  return std::min(kill_deadline_.value_or(Instant::max()), time_limit_.value_or(Instant::max()));
}

void Stops::refuse_futile_requeue(std::int64_t saved_before) {
  if (end_->kind != job::EndKind::stopped || time_is_over_ || !run_.first_commit) return;
  if (run_.renewal() != hosts::Scheduler::Renewal::requeue) return;
  if (script_has_saved_ || newest_checkpoint_step(run_.config) > saved_before) return;
  if (!stops_for_allocation_end_ && !run_.scheduler->is_at_time_limit()) return;
  end_->kind = job::EndKind::failed;
  end_->reason = fmt::format(
      "the job reached its time limit without a new checkpoint, so a requeue would repeat the same "
      "steps{}{}. Raise cluster.grace_seconds, or save earlier (checkpoint.interval)",
      end_->reason.empty() ? "" : ": ", end_->reason);
}

void Stops::warn_of_short_notice() {
  const auto measured = budget_.measured();
  if (!measured || has_warned_of_notice_ || is_stopping_) return;
  if (job::serves_calls(run_.config)) return;  // its journal has what a checkpoint lacks
  auto limit = run_.scheduler != nullptr ? run_.scheduler->eviction_limit() : std::nullopt;
  if (!limit || budget_.grace() < limit->time)
    limit = {budget_.grace(), "cluster.grace_seconds", "Raise that"};
  if (*measured <= limit->time) return;
  has_warned_of_notice_ = true;
  run_.journal.warning(
      job::Topic::cost,
      "a step and a checkpoint take {:.1f} s, but {} allows {:g} s, so a preemption would lose the "
      "steps since the last checkpoint. {} to {:.0f} s",
      to_seconds(*measured), limit->name, to_seconds(limit->time), limit->remedy,
      to_seconds(budget_.needed()) + 1);
}

}  // namespace teson::controller

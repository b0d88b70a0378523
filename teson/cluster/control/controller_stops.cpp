// How a session ends early: by a signal, at a time limit, or because it cannot go on.

#include <algorithm>
#include <chrono>
#include <csignal>
#include <cstring>
#include <utility>

#include <fmt/format.h>

#include "teson/cluster/control/controller.h"
#include "teson/cluster/resume.h"

namespace teson::cluster {
namespace {

// A job that reaches its time limit is not requeued, so it must exit before.
constexpr Duration requeue_time = std::chrono::seconds(10);

}  // namespace

void Controller::give_up(std::string reason, bool users_mistake) {
  if (failure_ || end_) return;
  const bool may_save = first_commit_ && any_trains();
  job::RunEnd failed{.kind = job::EndKind::failed,
                     .reason = std::move(reason),
                     .users_mistake = users_mistake && !first_commit_};
  if (!may_save) return end(std::move(failed));
  journal_.warning(fmt::format("{}; the others end at the next step boundary, with a checkpoint",
                               failed.reason));
  failure_ = std::move(failed);
  lighthouse_restart_at_.reset();
  for (std::size_t replica = 0; replica < groups_.size(); ++replica)
    tell(replica, ReplicaLifecycle::Scheduled{});
  boundary_deadline_ = grace_end();
  ask_groups_to_stop();
}

Instant Controller::grace_end() {
  grace_ = stop_budget_.grace();
  if (allocation_end_ && *allocation_end_ - requeue_time > now())
    grace_ = std::min(grace_, *allocation_end_ - requeue_time - now());
  return now() + grace_;
}

void Controller::stop_in_time(const std::string& why) {
  if (!stop_requested_) {
    journal_.warning(why + ": ending at the next step boundary, with a checkpoint");
  }
  if (!kill_deadline_) kill_deadline_ = grace_end();
  ask_groups_to_stop();
  end_if_nobody_lives();  // all wait for machines
}

void Controller::ask_groups_to_stop() {
  stop_requested_ = true;
  if (control_) (void)control_->cast<&job::WorkerControl::stop_at_boundary>();
}

void Controller::end_if_nobody_lives() {
  if (!starting_.empty()) return;
  const bool any_lives = std::any_of(groups_.begin(), groups_.end(), [&](const Group& group) {
    return group.life.phase() != ReplicaLifecycle::Phase::ended;
  });
  if (!any_lives && left_.empty())
    end({.kind = job::EndKind::stopped, .reason = "the last worker ended before a step boundary"});
}

void Controller::on_signal(int signal) {
  if (signal == SIGUSR1 || signal == SIGUSR2) {
    journal_.checkpoint_wanted();
    if (control_) (void)control_->cast<&job::WorkerControl::checkpoint_now>();
    return;
  }
  if (ending_) return evaluation_.reset();  // nothing else is waited for
  // The time that it was given is no wish to end at once.
  if (std::exchange(time_is_over_, false)) stop_requested_ = false;
  if (stop_requested_ && signal == SIGINT) {
    end({.kind = job::EndKind::stopped,
         .reason = "interrupted twice; the newest checkpoint is older"});
    return kill_all_groups();
  }
  if (!first_commit_) {
    // There is nothing to save, and perhaps nobody who comes to a boundary.
    end({.kind = job::EndKind::stopped, .reason = "before the first step of this session"});
    return kill_all_groups();
  }
  if (signal != SIGINT) return stop_in_time(fmt::format("SIG{}", sigabbrev_np(signal)));
  journal_.warning(
      "interrupted: ending at the next step boundary, with a checkpoint; once more ends at once");
  ask_groups_to_stop();
  end_if_nobody_lives();  // all wait for machines
}

void Controller::look_at_time_limit() {
  if (!time_limit_ || now() < *time_limit_) return;
  time_limit_.reset();
  if (stop_requested_ || end_) return;
  time_is_over_ = true;
  if (!first_commit_) {
    end({.kind = job::EndKind::stopped,
         .reason = "the time that --time gave was over before the first step of this session"});
    return kill_all_groups();
  }
  ask_groups_to_stop();
  end_if_nobody_lives();
}

// The scheduler's signal comes at a time that was fixed before anything had been measured.
void Controller::look_at_allocation_end() {
  Duration lead = stop_budget_.needed() + 2 * requeue_time;
  // The next allocation may have other nodes, so the checkpoint must also reach this host.
  if (hosts_wanted_.from_here) lead += std::max(stop_budget_.needed(), 2 * hosts_->copy_time());
  if (!allocation_end_ || !first_commit_ || stop_requested_ || now() + lead < *allocation_end_)
    return;
  // The limit may have been extended.
  if (const auto left = scheduler_->time_left()) allocation_end_ = now() + *left;
  if (now() + lead + requeue_time < *allocation_end_) return;
  stops_for_allocation_end_ = true;
  stop_in_time("the job's time limit is near");
}

void Controller::refuse_futile_requeue() {
  if (!end_ || end_->kind != job::EndKind::stopped || time_is_over_ || !first_commit_) return;
  if (scheduler_ == nullptr || scheduler_->renewal() != Scheduler::Renewal::requeue) return;
  if (newest_checkpoint_step(config_) > saved_before_) return;
  if (!stops_for_allocation_end_ && !scheduler_->is_at_time_limit()) return;
  end_->kind = job::EndKind::failed;
  end_->reason = fmt::format(
      "the job reached its time limit without a new checkpoint, so a requeue would repeat the same "
      "steps{}{}. Raise cluster.grace_seconds, or save earlier (checkpoint.interval)",
      end_->reason.empty() ? "" : ": ", end_->reason);
}

void Controller::warn_of_short_notice() {
  const auto measured = stop_budget_.measured();
  if (!measured || has_warned_of_notice_ || stop_requested_) return;
  std::optional<Scheduler::Limit> limit;
  if (scheduler_ != nullptr) limit = scheduler_->eviction_limit();
  if (!limit || stop_budget_.grace() < limit->time)
    limit = {stop_budget_.grace(), "cluster.grace_seconds", "Raise that"};
  if (*measured <= limit->time) return;
  has_warned_of_notice_ = true;
  journal_.warning(fmt::format(
      "a step and a checkpoint take {:.1f} s, but {} allows {:g} s, so a preemption would lose the "
      "steps since the last checkpoint. {} to {:.0f} s",
      to_seconds(*measured), limit->name, to_seconds(limit->time), limit->remedy,
      to_seconds(stop_budget_.needed()) + 1));
}

}  // namespace teson::cluster

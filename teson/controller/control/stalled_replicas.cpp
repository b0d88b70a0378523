#include "teson/controller/control/stalled_replicas.h"

#include <algorithm>
#include <csignal>

#include "teson/controller/control/deadlock.h"

namespace teson::controller {

bool StalledReplicas::on_quorum_event(const quorum::Event& event) {
  if (event.kind != quorum::EventKind::trouble || event.cause != quorum::Cause::hang) return false;
  Group* const group = groups_.find(event.id.instance);
  if (group == nullptr || is_saving_) return true;
  const Duration waited(event.at_ns - event.evidence_at_ns);
  if (waited >= warn_after_) {
    warn_after_ = 2 * waited;
    groups_.signal(*group, SIGQUIT);
    groups_.stacks().take();
    run_.journal.warning(job::Topic::cost, "{}; its stack is in '{}'", event.text,
                         (run_.paths.logs() / "stacks.txt").string());
  }
  const StopBudget& budget = stops_.budget();
  const bool can_be_replaced = !event.members.empty() && groups_.any_trains(group);
  if (stops_.is_stopping() && can_be_replaced && waited > budget.grace() / 2 &&
      to_seconds(waited) > budget.longest_step_seconds())
    groups_.tell(*group, ReplicaLifecycle::Dismissed{"it holds up the stop", /*is_planned=*/true});
  // A first step may wait for a compiler's lock that another job holds.
  const bool may_restart = run_.first_commit && run_.config.cluster.fault_tolerance;
  if (may_restart && !stops_.is_stopping() && !groups_.any_trains(group))
    end_if_deadlocked(*group, event);
  return true;
}

// The lighthouse reports a stall every second, for as long as no worker of the replica is active.
void StalledReplicas::end_if_deadlocked(Group& group, const quorum::Event& event) {
  // A lighthouse that was delayed moves a stall's start a little, which makes it no new stall.
  if (event.evidence_at_ns > stall_.reported_ns) {
    if (stall_.instance == group.instance)
      deadlock_limit_ = std::max(deadlock_limit_, 3 * stall_.waited);
    stall_ = {.instance = group.instance};
  }
  stall_.reported_ns = event.at_ns;
  stall_.waited = Duration(event.at_ns - event.evidence_at_ns);
  const Duration at_stake = has_checkpoint_ ? Duration() : now() - run_.began - stall_.waited;
  if (stall_.waited < std::max(deadlock_limit_, at_stake) || deadlock_step_ == run_.step) return;
  if (stall_.is_deadlock) {
    stall_ = {};
    deadlock_step_ = run_.step;
    groups_.tell(group, ReplicaLifecycle::Expelled{quorum::Cause::hang, event.text});
  } else if (!std::exchange(stall_.is_surveyed, true)) {
    groups_.stacks().take([this, replica = group.replica](const std::string&) {
      const auto stacks = groups_.stacks().answers_of(replica, groups_.shards());
      stall_.is_deadlock =
          stall_.is_surveyed && std::ssize(stacks) == groups_.shards() && is_deadlock(stacks);
    });
  }
}

}  // namespace teson::controller

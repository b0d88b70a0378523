#include "teson/cluster/control/stalls.h"

#include <csignal>

namespace teson::cluster {

bool Stalls::on_quorum_event(const quorum::Event& event) {
  if (event.kind != quorum::EventKind::trouble || event.cause != quorum::Cause::hang) return false;
  Group* const group = groups_.find(event.id.instance);
  if (group == nullptr || is_saving_) return true;
  const Duration waited(event.at_ns - event.evidence_at_ns);
  if (waited >= warn_after_) {
    warn_after_ = 2 * waited;
    groups_.signal(*group, SIGQUIT);
    groups_.stacks().take();
    run_.journal.warning("{}; its stack is in '{}'", event.text,
                         (run_.paths.logs() / "stacks.txt").string());
  }
  const StopBudget& budget = stops_.budget();
  const bool can_be_replaced = !event.members.empty() && groups_.any_trains(group);
  if (stops_.is_stopping() && can_be_replaced && waited > budget.grace() / 2 &&
      to_seconds(waited) > budget.longest_step_seconds())
    groups_.tell(*group, ReplicaLifecycle::Dismissed{"it holds up the stop", /*is_planned=*/true});
  return true;
}

}  // namespace teson::cluster

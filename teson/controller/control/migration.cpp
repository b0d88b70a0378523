#include "teson/controller/control/migration.h"

#include <chrono>
#include <utility>

#include "teson/controller/recovery_policy.h"

namespace teson::controller {
namespace {

using reliability::Action;

constexpr Duration migration_poll_interval = std::chrono::milliseconds(200);
/// Before a group is tried elsewhere again that could not be started there.
constexpr Duration move_again = std::chrono::seconds(30);

}  // namespace

void Migration::tick() {
  const Instant now = teson::now();
  if (!cordon_.hosts(Cordon::Reason::unhealthy).empty() && run_.workers.exist() &&
      !stops_.is_stopping() && !audits_.rolls_back() && now >= next_look_) {
    next_look_ = now + migration_poll_interval;
    std::erase_if(stays_, [this](const auto& stay) { return groups_.find(stay.first) == nullptr; });
    for (Group& group : groups_)
      leave_if_unhealthy(group, now);
  }
  hand_over();
}

void Migration::leave_if_unhealthy(Group& group, Instant now) {
  if (!group.is_training() || group.predecessor || group.respawn || group.is_leaving()) return;
  Stay& stay = stays_[group.instance];
  if (now < stay.until) return;
  const std::string host = cordon_.unhealthy_host_of(group.replica);
  if (host.empty() || cordon_.drained().contains(host)) return;
  const bool is_order = cordon_.has(host, Cordon::Reason::ordered_out);
  if (!is_order && audits_.is_in_open_tie(host)) return;
  const bool moves_in_flight = recovery_policy(run_.config).owns_quorum;
  const auto decision = groups_.history().next_on_sick_host(
      host, is_order, groups_.others_that_train(&group),
      groups_.in_use() == 1 || !moves_in_flight ? supply_.has_spare(group, host)
                                                : run_.workers.can_move(group.replica));
  const bool is_new = std::exchange(stay.why, decision.why) != decision.why;
  if (is_new) run_.journal.decided(group.replica, host, decision);
  if (!run_.acts_on_health()) return;
  if (decision.action != Action::stay && !is_order)
    cordon_.remember(host, "its health check failed");
  group.must_move = decision.action == Action::move && !moves_in_flight;
  if (decision.action == Action::move && moves_in_flight) groups_.respawn(group, Action::move);
  if (decision.action == Action::resume) {
    stay.ends_with_checkpoint = true;
    stay.until = now + move_again;
  }
  // Nobody else has the state, and this host may soon be gone.
  if (decision.action == Action::resume || (is_new && !groups_.any_trains(&group)))
    run_.workers.checkpoint_now();
}

void Migration::on_move_failed(const Group& group, const Error& error) {
  stays_[group.instance].until = now() + move_again;
  run_.journal.warning(job::Topic::cost,
                       "replica {} cannot be started elsewhere, and stays for now: {}",
                       group.replica, error.message);
}

void Migration::on_checkpoint(bool is_written) {
  for (Group& group : groups_) {
    const auto stay = stays_.find(group.instance);
    if (stay == stays_.end() || !std::exchange(stay->second.ends_with_checkpoint, false)) continue;
    if (!is_written || stops_.is_stopping() || run_.is_ending) return;
    groups_.tell(group,
                 ReplicaLifecycle::Dismissed{"it leaves an unhealthy host", /*is_planned=*/true});
    return run_.workers.set_right();  // a spare that shares no folder needs the checkpoint
  }
}

// The new one has built its model, and waits. The old one is ended in the middle of a step, which
// the others finish; the next one they do with the new one.
void Migration::hand_over() {
  for (Group& group : groups_) {
    auto& old = group.predecessor;
    if (!old || !old->may_end || old->is_killed || !groups_.any_trains(&group)) continue;
    old->is_killed = true;
    run_.journal.acted(group.replica, groups_.host(group), Action::move);
    run_.workers.kill_left(group.replica, 1);
  }
}

std::optional<std::string> Migration::on_predecessor_exit(Group& group,
                                                          const actor::ProcExit& exit) {
  Group::Predecessor& old = *group.predecessor;
  const std::string cause = old.is_killed ? "it has moved" : cause_of(exit);
  if (old.ended++ == 0) {
    run_.workers.kill_left(group.replica, 1);
    if (!old.is_killed) {
      run_.journal.died(group.replica, cause, exit.instant);
      run_.journal.spawned(group.replica, now());
    }
  }
  if (old.ended < groups_.shards()) return std::nullopt;
  group.predecessor.reset();
  return cause;
}

bool Migration::on_quorum_event(const quorum::Event& event) {
  for (Group& group : groups_) {
    auto& old = group.predecessor;
    if (!old) continue;
    if (event.kind == quorum::EventKind::hello && event.id.instance == group.instance) {
      old->may_end = true;
      hand_over();
      return true;
    }
    if (event.kind != quorum::EventKind::expelled || event.id.instance != old->instance) continue;
    if (!old->is_killed)
      run_.journal.died(group.replica, std::string(to_string(event.cause)),
                        Instant(Duration(event.at_ns)));
    run_.workers.kill_left(group.replica, 1);
    return true;
  }
  return false;
}

}  // namespace teson::controller

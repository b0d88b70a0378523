#include "teson/controller/control/restarter.h"

#include <algorithm>
#include <chrono>
#include <csignal>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/random.h"
#include "teson/controller/storage/resume.h"

namespace teson::controller {
namespace {

// How often a group that has no host looks for one.
constexpr Duration host_again = std::chrono::milliseconds(200);

bool is_due(const Group& group, Instant now) {
  return group.life.next().at && now >= *group.life.next().at;
}

// Failures with the same cause count as tries at the same step.
std::string cause_of_end(const ReplicaLifecycle& life) {
  if (life.was_killed() && life.hang().empty())
    return fmt::format("it was expelled ({})", to_string(life.expelled().value()));
  return life.was_killed() ? fmt::format("it hangs ({})", quorum::timeout_advice) : life.cause();
}

// The supervisor of `teson torchrun` names the suspect of a failed script itself.
bool may_be_hardware(const ReplicaLifecycle& life) {
  return !life.was_planned() && !life.has_script_failed() && !life.is_hopeless() &&
         life.exit()->signal != SIGTERM && life.expelled() != quorum::Cause::no_state;
}

}  // namespace

GroupEnd Restarter::describe_end(const Group& group, bool is_injected) {
  const ReplicaLifecycle& life = group.life;
  const actor::ProcExit& exit = *life.exit();
  // Its host has brought it as far as the quorum, so the script is at fault.
  const bool is_refusal =
      job::is_script(run_.config) && life.is_hopeless() && life.start_time() && !group.was_refused;
  // Those that it has differed from may be gone by now, or may be the faulty side of a tie.
  const bool may_try_again =
      is_refusal && life.entered_epoch() == 0 &&
      (audits_.has_open_tie() || (group.is_replacement && !groups_.any_trains()));
  return {.replica = group.replica,
          .exit = exit,
          .cause = cause_of_end(life),
          .trained = life.entered_epoch() != 0,
          .hung = !life.hang().empty(),
          .is_hopeless = life.is_hopeless() && !stops_.is_failing() && !may_try_again,
          .host_is_sick = cordon_.has(exit.host, Cordon::Reason::unhealthy),
          .others = groups_.others_that_train(),
          .has_spare = supply_.has_spare(group, exit.host),
          .expelled = life.expelled(),
          .step = run_.step,
          .is_intended =
              is_injected || group.injected || life.was_planned() || life.has_script_failed(),
          .is_planned = life.was_planned(),
          .is_added = group.is_added && groups_.any_trains(),
          .blame = is_refusal ? Blame::job : groups_.blame(),
          .spans_hosts = run_.config.cluster.replicas < run_.hosts.count,
          .can_renew = run_.renewal() != hosts::Scheduler::Renewal::none,
          .log = run_.paths.worker_log(static_cast<int>(exit.rank))};
}

// While the last good step is not saved, the replicas start again, and save it on their way.
bool Restarter::stops_for_bug(const Group& group) {
  const auto bug = exceptions_.on_end(group.replica);
  if (!bug || groups_.any_trains() || newest_checkpoint_step(run_.config) != bug->step)
    return false;
  const std::string start =
      bug->step > 0 ? fmt::format("resumes from step {}", bug->step) : "begins again";
  stops_.give_up(
      fmt::format("the script has raised the same exception twice: {}. Once that is fixed, the "
                  "same command {}. "
                  "With --debug, it stops at the exception in pdb",
                  bug->cause, start));
  return true;
}

bool Restarter::schedule(Group& group, const GroupEnd& ended) {
  const actor::ProcExit& exit = ended.exit;
  const std::string cause = group.life.cause();
  run_.journal.died(group.replica, cause, exit.instant);
  // A silent or hanging one that ends itself afterwards does so because it is out.
  if (ended.expelled && !group.life.was_killed() &&
      (ended.expelled == quorum::Cause::link_lost || exit.signal != 0))
    run_.journal.cause_known(group.replica, cause);
  if (!run_.config.cluster.fault_tolerance) {
    stops_.end({.reason = std::string(no_recovery_reason) + exit.describe("workers")});
    return false;
  }
  if (ended.hung) {
    auto stack = groups_.stacks().stacks_of(group.replica, groups_.shards());
    if (stack.empty()) stack = fmt::to_string(fmt::join(exit.last_lines, "\n"));
    run_.journal.evidence(exit.host, group.replica, group.life.hang() + '\n' + stack);
  }
  const bool ends_run = ended.is_hopeless && (ended.trained || ended.blame == Blame::job);
  if (stops_.is_stopping() && !ends_run) {
    stops_.end_if_nobody_lives();
    return false;
  }
  if (stops_for_bug(group)) return false;
  const auto restart = groups_.history().next(ended, run_.journal.committed_before());
  if (!restart) {
    const std::string& why = restart.error().message;
    // A script meets the others before it knows its first step.
    const bool is_mistake = job::is_script(run_.config) ? ended.is_hopeless : ended.is_mistake();
    if (!resizer_.forgo(group, why)) stops_.give_up(why, is_mistake);
    return false;
  }
  run_.journal.set_restart_planned(ended.is_planned);
  supply_.on_restart(ended, *restart, cause);
  if (may_be_hardware(group.life) && !audits_.rolls_back()) suspects_.add(exit.host);
  run_.journal.decided(group.replica, exit.host, restart->decision);
  const auto stranded = restart->problem.empty() ? Stranded::no : Stranded::cannot_start;
  groups_.tell(group, ReplicaLifecycle::Scheduled{now() + restart->pause, restart->decision.action,
                                                  stranded});
  return true;
}

bool Restarter::any_is_due(Instant now) const {
  return std::ranges::any_of(groups_, [now](const Group& group) { return is_due(group, now); });
}

void Restarter::respawn_due(Instant now) {
  for (Group& group : groups_)
    if (is_due(group, now)) groups_.respawn(group, group.life.next().action);
}

void Restarter::on_respawned(Group& group, const Group::Respawn& respawn) {
  const int replica = group.replica;
  if (respawn.action == reliability::Action::move)
    group.predecessor = {group.instance, run_.workers.incarnation(replica) - 1};
  const bool is_new = group.is_added && group.instance == 0;
  group = {.replica = replica,
           .life = group.life.successor(groups_.shards()),
           .predecessor = group.predecessor,
           .instance = entropy64(),
           .is_added = group.is_added};
  if (is_new) {
    run_.journal.added(replica, groups_.host(group));
  } else if (!group.predecessor) {
    run_.journal.spawned(replica, respawn.began);
    run_.journal.acted(replica, groups_.host(group), respawn.action);
  }
  if (audits_.rolls_back()) {
    // All go back to an earlier state, and nobody may read a later one.
    groups_.kill_all();
  } else {
    group.is_replacement = groups_.any_trains(&group);
    run_.workers.start(replica, group.instance, group.is_replacement);
  }
  if (stops_.is_stopping()) run_.workers.stop_at_boundary();
}

void Restarter::on_not_respawned(Group& group, const Error& error) {
  const auto next = group.life.next();
  if (run_.hosts.count == 0 ||
      (error.kind != ErrorKind::disconnected && error.kind != ErrorKind::timed_out)) {
    if (resizer_.forgo(group, error.message)) return;
    return stops_.give_up(
        fmt::format("starting replica {} again: {}", group.replica, error.message));
  }
  // No host has room for it until a lost one comes back, or another joins. The others train on.
  if (next.stranded != Stranded::no_host) {
    std::string wait = "waits for another machine";
    if (!cordon_.drained().empty()) wait += ", or for `teson drain RUN HOST --undo`";
    if (!cordon_.under_check().empty()) wait = "waits for the deep check, since there is no spare";
    run_.journal.warning(job::Topic::waiting_for_host,
                         fmt::format("{} {}", name_of_replica(run_.config, group.replica), wait));
  }
  groups_.tell(group,
               ReplicaLifecycle::Scheduled{now() + host_again, next.action, Stranded::no_host});
  stops_.end_if_nobody_lives();
}

}  // namespace teson::controller

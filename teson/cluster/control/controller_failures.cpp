#include <algorithm>
#include <csignal>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/cluster/control/controller.h"

namespace teson::cluster {
namespace {

Instant instant_of(std::int64_t ns) {
  return Instant(Duration(ns));
}

// No start may take longer than this many idle limits and this many times the slowest one so far.
constexpr int start_idle_limits_max = 30;
constexpr int start_ratio_max = 10;
// Whoever slept cannot say that others did nothing meanwhile.
constexpr Duration idle_between_looks_max = std::chrono::seconds(1);

std::string ends_often() {
  return fmt::format("its workers ended {} times within an hour", GroupRestarts::ends_on_host_max);
}

std::vector<int> replicas_of(const std::vector<quorum::MemberId>& members) {
  std::vector<int> replicas;
  for (const auto& member : members)
    replicas.push_back(member.replica);
  return replicas;
}

}  // namespace

void Controller::tell(std::size_t replica, const ReplicaLifecycle::Event& event) {
  using enum ReplicaLifecycle::Command;
  ReplicaLifecycle& life = groups_[replica].life;
  const auto commands = life.on(event, now());
  if (const auto took = life.start_time())
    slowest_start_ = std::max(slowest_start_.value_or(*took), *took);
  for (const auto command : commands) {
    switch (command) {
      case dump_stacks:
        signal_group(replica, SIGQUIT);
        break;
      case kill:
        signal_group(replica, SIGKILL);
        break;
      case kill_straggler:
        if (signal_group(replica, SIGKILL)) life.on(ReplicaLifecycle::Killed{}, now());
        break;
      case report_hang:
        journal_.died(static_cast<int>(replica), std::string(to_string(quorum::Cause::hang)),
                      now());
        break;
      case handle_end:
        on_group_end(replica);
        break;
    }
  }
}

void Controller::on_actor_failure(const actor::ActorFailure& failure) {
  if (ending_) return;
  const std::string text =
      fmt::format("actor '{}' of {} ended: {}", failure.name, failure.where, failure.error.message);
  // Without its observer the run would go on, and nobody would hear of its end. A worker without
  // its control actor trains on, but cannot be asked to stop.
  if (failure.proc == 0) return end({.kind = job::EndKind::failed, .reason = text});
  // Such a worker never gets its order, and would wait forever.
  if (failure.name == "control" && failure.error.kind == ErrorKind::invalid) {
    return give_up(text + ". Rebuild the worker program against this version of Tesón",
                   /*users_mistake=*/true);
  }
  journal_.warning(text);
}

void Controller::on_worker_exit(const actor::ProcExit& exit) {
  if (ending_ || end_) return;
  const std::size_t replica = exit.rank / shards();
  if (const auto starting = starting_.find(replica); starting != starting_.end())
    return starting->second.exits.push_back(exit);
  if (const auto left = left_.find(replica);
      left != left_.end() && exit.incarnation == left->second.incarnation)
    return on_left_exit(replica, exit);
  // The death may be old news: a replaced process whose end is reported late.
  if (exit.incarnation != mesh_->incarnation(exit.rank)) return;
  tell(replica, ReplicaLifecycle::Exited{exit});
}

bool Controller::take_planned_fault(std::size_t replica) {
  bool has_fired = false;
  for (const job::Fault& fault : faults_.faults) {
    if (fault.replica == static_cast<int>(replica) && fault.kind != job::FaultKind::nan &&
        job::claimed_at(folder_.paths().faults(), fault))
      has_fired |= faults_seen_.insert(fault.name()).second;
  }
  return has_fired;
}

GroupEnd Controller::describe_end(std::size_t replica) {
  const ReplicaLifecycle& life = groups_[replica].life;
  const actor::ProcExit& exit = *life.exit();
  GroupEnd ended{.replica = static_cast<int>(replica),
                 .exit = exit,
                 .cause = life.was_killed() ? "it hangs" : life.cause()};
  ended.trained = life.entered_epoch() != 0;
  ended.hung = !life.hang().empty();
  ended.is_hopeless = life.is_hopeless() && !failure_;
  ended.host_is_sick = sick_.contains(exit.host);
  ended.others = others_that_train();
  ended.has_spare = has_spare(replica, exit.host);
  ended.expelled = life.expelled();
  ended.step = furthest_step_;
  ended.is_intended =
      take_planned_fault(replica) || groups_[replica].injected || life.was_planned();
  ended.is_planned = life.was_planned();
  ended.is_added = groups_[replica].is_added && any_trains();
  ended.blame = blame();
  ended.spans_hosts = config_.cluster.replicas < hosts_wanted_.count;
  ended.can_renew = scheduler_ != nullptr && scheduler_->renewal() != Scheduler::Renewal::none;
  ended.log = folder_.paths().worker_log(static_cast<int>(exit.rank));
  return ended;
}

void Controller::on_group_end(std::size_t replica) {
  if (const Group& group = groups_[replica]; group.has_left) {
    report_end(group.instance, quorum::planned_leave, *group.life.exit());
    vacate(replica);
    if (stop_requested_) end_if_nobody_lives();
    return;
  }
  const GroupEnd ended = describe_end(replica);
  const ReplicaLifecycle& life = groups_[replica].life;
  const actor::ProcExit& exit = ended.exit;
  const std::string cause = life.cause();
  report_end(groups_[replica].instance, cause, exit);
  journal_.died(ended.replica, cause, exit.instant);
  // A silent or hanging one that ends itself afterwards does so because it is out.
  if (ended.expelled && !life.was_killed() &&
      (ended.expelled == quorum::Cause::link_lost || exit.signal != 0))
    journal_.cause_known(ended.replica, cause);
  if (!config_.cluster.fault_tolerance)
    return end(
        {.kind = job::EndKind::failed,
         .reason = fmt::format("with cluster.fault_tolerance = false the run cannot go on: {}",
                               exit.describe("workers"))});
  if (ended.hung)
    journal_.evidence(exit.host, ended.replica,
                      fmt::format("{}\n{}", life.hang(), fmt::join(exit.last_lines, "\n")));
  const bool ends_run = ended.is_hopeless && (ended.trained || ended.blame == Blame::job);
  if (stop_requested_ && !ends_run) return end_if_nobody_lives();
  const bool is_mistake = ended.is_hopeless && !ended.trained;
  const auto restart = restarts_.next(ended, committed_before_);
  if (!restart && forgo_added(replica, restart.error().message)) return;
  if (!restart) return give_up(restart.error().message, is_mistake);
  const bool is_stranded = !restart->problem.empty();
  if (is_stranded)
    host_problem_ = {is_mistake ? ErrorKind::invalid : ErrorKind::failed, restart->problem};
  const std::string reason =
      restart->host_is_sick ? ends_often() : "a replica fails there: " + cause;
  if (ended.blame == Blame::undecided) {
    if (is_stranded) first_start_.failed(ended.replica, exit.host, reason);
  } else if (is_stranded || restart->host_is_sick) {
    if (!ended.host_is_sick) on_sick_host(exit.host, reason, false);
    remember_bad_host(exit.host, reason);
  }
  journal_.decided(ended.replica, exit.host, restart->decision);
  tell(replica, ReplicaLifecycle::Scheduled{now() + restart->pause, restart->decision.action,
                                            is_stranded ? Stranded::cannot_start : Stranded::no});
  steer_size();  // the job may not want it back
  restart_due_groups();
}

// To the lighthouse, as proof.
void Controller::report_end(std::uint64_t instance, const std::string& cause,
                            const actor::ProcExit& exit) {
  if (exit.exit_code < 0 && exit.signal == 0) {
    // Its host is lost, or cut off with a worker that lives.
    orphans_.push_back({instance, cause, exit.instant + orphans_end});
  } else if (death_reporter_) {
    death_reporter_->report_dead(instance, quorum::Cause::process_ended, cause, exit.instant);
  }
}

bool Controller::signal_group(std::size_t replica, int signal) {
  bool any = false;
  for (std::size_t shard = 0; mesh_ && shard < shards(); ++shard)
    any |= mesh_->kill(replica * shards() + shard, signal).has_value();
  return any;
}

void Controller::on_starting(const job::StartReport& report) {
  const auto replica = static_cast<std::size_t>(report.replica);
  slowest_pass_ns_ = std::max(slowest_pass_ns_, report.pass_ns);
  if (report.instance == groups_[replica].instance)
    tell(replica, ReplicaLifecycle::Progress{report.shard, report.has_joined});
}

void Controller::tick_groups() {
  const Instant now = teson::now();
  ReplicaLifecycle::Tick passed{
      std::min(now - std::exchange(looked_at_idle_, now), idle_between_looks_max)};
  // Where membership is fixed, all wait for the last one.
  if (!config_.cluster.fault_tolerance &&
      !std::ranges::all_of(groups_, [](const Group& group) { return group.life.has_begun(); }))
    passed.watched = {};
  if (slowest_start_) {
    const Duration idle_max = ReplicaLifecycle::idle_heartbeats_max *
                              std::chrono::milliseconds(config_.cluster.heartbeat_ms);
    passed.start_max =
        std::max(start_idle_limits_max * idle_max, start_ratio_max * *slowest_start_);
  }
  for (std::size_t replica = 0; replica < groups_.size(); ++replica)
    tell(replica, passed);
}

void Controller::kill_all_groups() {
  for (std::size_t replica = 0; replica < groups_.size(); ++replica)
    signal_group(replica, SIGKILL);
  if (mesh_) mesh_->kill_left(0, groups_.size() * shards());
}

void Controller::on_quorum_event(const quorum::Event& event) {
  if (ending_ || on_event_of_left(event)) return;
  const auto find = [&](std::uint64_t instance) {
    return std::find_if(groups_.begin(), groups_.end(),
                        [&](const Group& group) { return group.instance == instance; });
  };
  switch (event.kind) {
    case quorum::EventKind::fenced:
      journal_.fenced(static_cast<std::uint64_t>(event.epoch), instant_of(event.at_ns));
      break;
    case quorum::EventKind::started:
      journal_.epoch_started(static_cast<std::uint64_t>(event.epoch), replicas_of(event.members),
                             event.base_step, instant_of(event.at_ns));
      break;
    case quorum::EventKind::expelled: {
      // Out of the quorum, but its process may be alive: kill it before it is replaced.
      const auto group = find(event.id.instance);
      if (group == groups_.end() || group->life.expelled() || group->has_left) break;
      if (event.cause == quorum::Cause::link_lost) {
        journal_.lost(event.id.replica, instant_of(event.at_ns));
      } else {
        journal_.died(event.id.replica, std::string(to_string(event.cause)),
                      instant_of(event.at_ns));
      }
      tell(static_cast<std::size_t>(group - groups_.begin()),
           ReplicaLifecycle::Expelled{event.cause, event.text});
      break;
    }
    case quorum::EventKind::left: {
      // A rank that ends itself for an error says so before it does; its exit follows.
      const auto group = find(event.id.instance);
      if (group == groups_.end() || stop_requested_ || event.text == quorum::planned_leave) break;
      journal_.died(event.id.replica, event.text, instant_of(event.at_ns));
      break;
    }
    case quorum::EventKind::refused:
      if (find(event.id.instance) != groups_.end()) journal_.refused(event.text);
      break;
    case quorum::EventKind::waiting_proof: {
      // Of processes that are not its living children the controller has the proof, and has given
      // it: so it is at every resume.
      const bool is_waiting = std::any_of(
          event.members.begin(), event.members.end(),
          [&](const quorum::MemberId& id) { return find(id.instance) != groups_.end(); });
      if (is_waiting) journal_.warning("lighthouse: " + event.text);
      break;
    }
    case quorum::EventKind::trouble:
      journal_.warning(event.text.empty() ? std::string(to_string(event.kind))
                                          : "lighthouse: " + event.text);
      break;
    default:
      break;
  }
}

// A lighthouse, new or restarted, tells whom its last record knows. Members that are not this
// controller's workers are dead, or about to be: they were children of the run's earlier
// controllers, of which the lock on its folder says that none is left.
void Controller::on_record(const quorum::RecordNews& news) {
  if (!news.record) return;
  for (const auto& member : news.record->members) {
    const bool ours = std::any_of(groups_.begin(), groups_.end(), [&](const Group& group) {
      return group.instance == member.id.instance;
    });
    // On this host they die with their parent.
    const Instant ended = hosts_ ? began_ + orphans_end : now();
    if (!ours) orphans_.push_back({member.id.instance, "its controller has ended", ended});
  }
  report_orphans();
}

void Controller::report_orphans() {
  std::erase_if(orphans_, [this](const Orphan& orphan) {
    if (!death_reporter_ || now() < orphan.ended) return false;
    death_reporter_->report_dead(orphan.instance, quorum::Cause::launcher, orphan.cause, now());
    return true;
  });
}

void Controller::on_host_lost(const std::string& why) {
  if (!ending_) journal_.warning(why);
}

// Once all ranks of a group listen, each is told where; without a lighthouse those of all groups.
void Controller::on_listening(const job::ListeningReport& report) {
  auto& group = groups_[static_cast<std::size_t>(report.replica)];
  if (ending_ || report.instance != group.instance) return;
  group.listening[report.shard] = report;
  std::vector<job::GroupPlace> places;
  for (const Group& each : groups_) {
    if (config_.cluster.fault_tolerance && &each != &group) continue;
    if (each.listening.size() < shards()) return;
    auto& place = places.emplace_back(job::GroupPlace{.instance = each.instance});
    for (const auto& [shard, told] : each.listening) {
      place.data_addresses.push_back(told.data_address);
      place.group_addresses.push_back(told.group_address);
    }
  }
  if (!config_.cluster.fault_tolerance) {
    (void)control_->cast<&job::WorkerControl::meet>(places);
    return;
  }
  for (std::size_t shard = 0; shard < shards(); ++shard) {
    (void)control_->at(static_cast<std::size_t>(report.replica) * shards() + shard)
        .cast<&job::WorkerControl::meet>(places);
  }
}

void Controller::on_entered(const job::EnteredReport& report) {
  auto& group = groups_[static_cast<std::size_t>(report.replica)];
  journal_.model_built(report.parameters, report.execution_class);
  checkpoint_timer_.entered(report.parameters);
  stop_budget_.entered(report.parameters);
  step_order_.loaded(report.checkpoint_step);
  if (report.instance != group.instance) return;  // it moves
  restarts_.entered(report.replica);
  if (group.life.entered_epoch() != 0) return;
  if (std::exchange(group.is_added, false)) journal_.joined(report.replica);
  tell(static_cast<std::size_t>(report.replica), ReplicaLifecycle::Entered{report.epoch});
  if (report.checkpoint.empty() || report.epoch == resumed_epoch_) return;
  // Somebody who was there before has the newer state: then this one only comes back.
  const bool is_first = std::all_of(groups_.begin(), groups_.end(), [&](const Group& other) {
    return other.life.entered_epoch() == 0 || other.life.entered_epoch() == report.epoch;
  });
  if (!is_first) return;
  resumed_epoch_ = report.epoch;
  resumed_step_ = report.checkpoint_step;
  journal_.resumed(report.checkpoint_step, report.checkpoint);
}

// Since a bit of somebody's memory changed, all have added gradients that were computed from it. So
// all go back to a state from before.
void Controller::on_states_differ(const job::StateReport& report) {
  if (ending_ || end_ || report.incarnation <= incarnation_given_up_) return;  // all replicas tell
  incarnation_given_up_ = report.incarnation;
  journal_.warning(fmt::format(
      "{} in weights or optimizer state (found in step {}): the memory of a machine may be faulty. "
      "All go back to a state from before",
      report.replicas.empty()
          ? "the replicas differ from each other"
          : fmt::format("replica {} differs from the others", fmt::join(report.replicas, ", ")),
      report.step));
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    const bool differs = std::count(report.replicas.begin(), report.replicas.end(),
                                    static_cast<std::int32_t>(replica)) > 0;
    tell(replica, ReplicaLifecycle::Dismissed{differs ? "its state differs from the others'"
                                                      : "goes back with the others"});
  }
  begin_rollback(std::max(std::exchange(resumed_step_, 0), report.clean_step));
  kill_all_groups();
}

void Controller::on_lighthouse_unreachable(const Error& error) {
  if (ending_ || !lighthouse_notice_.failed(error.message, now())) return;
  journal_.warning(fmt::format("cannot reach the lighthouse at {}; trying again", error.message));
}

void Controller::on_lighthouse_reached() {
  if (!lighthouse_notice_.worked() || ending_) return;
  journal_.warning(fmt::format("reached the lighthouse at {}", lighthouse_address_));
}

void Controller::on_lighthouse_refused(const Error& error) {
  if (ending_ || end_) return;
  journal_.refused(error.message);
  end({.kind = job::EndKind::failed, .reason = error.message, .users_mistake = !first_commit_});
}

bool Controller::is_training(const Group& group) const {
  return group.life.phase() == ReplicaLifecycle::Phase::training;
}

// Random faults come from outside, at any instruction of the victim.
void Controller::inject_due_faults() {
  if (!first_commit_ || stop_requested_) return;
  const Instant now = teson::now();
  for (std::size_t i = 0; i < faults_.random.size(); ++i) {
    const auto& random = faults_.random[i];
    auto& done = random_faults_done_[i];
    if (random.count && done >= *random.count) continue;
    if (now < *first_commit_ + random.time_of(done)) continue;
    std::vector<std::size_t> candidates;
    for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
      if (is_training(groups_[replica]) && !groups_[replica].injected)
        candidates.push_back(replica);
    }
    // Never the last one that has the state: that would be another experiment.
    if (candidates.size() < 2) continue;
    const std::size_t victim = candidates[static_cast<std::size_t>(
        random.victim_of(done, static_cast<int>(candidates.size())))];
    groups_[victim].injected = true;
    ++done;
    const int signal = random.kind == job::FaultKind::stop       ? SIGSTOP
                       : random.kind == job::FaultKind::segfault ? SIGSEGV
                                                                 : SIGKILL;
    journal_.injected(static_cast<int>(victim), std::string(to_string(random.kind)), now);
    // Of its processes another one each time.
    (void)mesh_->kill(victim * shards() + static_cast<std::size_t>(done) % shards(), signal);
  }
}

}  // namespace teson::cluster

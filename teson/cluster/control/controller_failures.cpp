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

// For a worker that hangs to tell where.
constexpr Duration stack_wait = std::chrono::seconds(2);
// Of a group that starts: then it waits for something that never comes.
constexpr int idle_heartbeats_max = 600;
// Whoever slept cannot say that others did nothing meanwhile.
constexpr Duration idle_between_looks_max = std::chrono::seconds(1);
// What is out of reach ends by itself after five heartbeats of a host's agent, and a while.
constexpr Duration orphans_end = 6 * actor::default_heartbeat;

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

// What else makes a machine seem sick is found again when it joins.
void Controller::remember_sick_hosts() {
  if (hosts_wanted_.health == HealthMode::ignore) return;
  for (const std::string& host : journal_.hosts_lately(ends_often())) {
    sick_.emplace(host, false);
    journal_.warning(fmt::format("machine '{}' is used after all others: {}", host, ends_often()));
    if (hosts_wanted_.health == HealthMode::act) system_->avoid_host(host);
  }
}

std::string Controller::cause_of(const Group& group, const actor::ProcExit& exit) const {
  if (!group.last_words.empty()) return group.last_words;
  if (!exit.cause.empty()) return exit.cause;
  if (exit.signal != 0)
    return fmt::format("SIG{}", sigabbrev_np(exit.signal) ? sigabbrev_np(exit.signal) : "?");
  return fmt::format("exit code {}", exit.exit_code);
}

void Controller::on_actor_failure(const actor::ActorFailure& failure) {
  if (ending_) return;
  const std::string text =
      fmt::format("actor '{}' of {} ended: {}", failure.name, failure.where, failure.error.message);
  // Without its observer the run would go on, and nobody would hear of its end. A worker without
  // its control actor trains on, but cannot be asked to stop.
  if (failure.proc == 0) return end({.kind = job::EndKind::failed, .reason = text});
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
  auto& group = groups_[replica];
  if (!group.exit) {
    group.exit = exit;
    signal_group(replica, SIGKILL);
  }
  if (++group.ended == config_.cluster.shards) on_group_end(static_cast<int>(replica));
}

// Its first rank to end tells why; the others ended for that.
void Controller::on_group_end(int replica) {
  auto& group = groups_[static_cast<std::size_t>(replica)];
  const actor::ProcExit& exit = *group.exit;
  group.kill_at.reset();
  const std::string cause = cause_of(group, exit);
  report_end(group.instance, cause, exit);
  journal_.died(replica, cause, exit.instant);
  // A silent or hanging one that ends itself afterwards does so because it is out.
  if (group.expelled && !group.killed &&
      (group.expelled == quorum::Cause::link_lost || exit.signal != 0))
    journal_.cause_known(replica, cause);
  if (!config_.cluster.fault_tolerance)
    return end(
        {.kind = job::EndKind::failed,
         .reason = fmt::format("with cluster.fault_tolerance = false the run cannot go on: {}",
                               exit.describe("workers"))});
  if (!group.hang.empty())
    journal_.evidence(exit.host, replica,
                      fmt::format("{}\n{}", group.hang, fmt::join(exit.last_lines, "\n")));
  const bool is_hopeless = group.hopeless && !failure_;
  if (stop_requested_ && !is_hopeless) return end_if_nobody_lives();
  GroupEnd ended{.replica = replica, .exit = exit, .cause = group.killed ? "it hangs" : cause};
  ended.trained = group.entered_epoch != 0;
  ended.hung = !group.hang.empty();
  ended.is_hopeless = is_hopeless;
  ended.host_is_sick = sick_.contains(exit.host);
  ended.others = others_that_train();
  ended.has_spare = mesh_->can_move(static_cast<std::size_t>(replica) * shards(), shards());
  ended.expelled = group.expelled;
  ended.log = folder_.paths().worker_log(static_cast<int>(exit.rank));
  const auto restart = restarts_.next(ended, journal_.failures(), journal_.committed_before());
  if (!restart) return give_up(restart.error().message, is_hopeless && !ended.trained);
  if (restart->host_is_sick && !sick_.contains(exit.host))
    on_sick_host(exit.host, ends_often(), false);
  journal_.decided(replica, exit.host, restart->decision);
  group.next_action = restart->decision.action;
  group.restart_at = now() + restart->pause;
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
  auto& group = groups_[static_cast<std::size_t>(report.replica)];
  if (report.instance != group.instance) return;
  group.begun.insert(report.shard);
  group.has_joined |= report.has_joined;
  group.idle = {};
}

// The ranks of a group may wait for one of them that works. So it hangs when none does anything.
void Controller::watch_starts() {
  const Instant now = teson::now();
  const auto passed = std::min(now - std::exchange(looked_at_idle_, now), idle_between_looks_max);
  const auto most = idle_heartbeats_max * std::chrono::milliseconds(config_.cluster.heartbeat_ms);
  const auto has_begun = [this](const Group& group) { return group.begun.size() == shards(); };
  // Where membership is fixed, all wait for the last one.
  if (!config_.cluster.fault_tolerance && !std::ranges::all_of(groups_, has_begun)) return;
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    auto& group = groups_[replica];
    if (!has_begun(group) || group.has_joined || group.exit || !group.hang.empty()) continue;
    group.idle += passed;
    if (group.idle < most) continue;
    journal_.died(static_cast<int>(replica), std::string(to_string(quorum::Cause::hang)), now);
    end_hanging_group(replica, fmt::format("it has done nothing for {:g} s, and has not joined the "
                                           "others yet",
                                           to_seconds(most)));
  }
}

// First it is asked where it stands.
void Controller::end_hanging_group(std::size_t replica, const std::string& hang) {
  groups_[replica].hang = hang;
  groups_[replica].kill_at = now() + stack_wait;
  signal_group(replica, SIGQUIT);
}

// It may be alive, stopped or cut off: it must be dead before it is replaced.
void Controller::kill_expelled_groups() {
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    auto& group = groups_[replica];
    if (!group.kill_at || now() < *group.kill_at) continue;
    group.kill_at.reset();
    group.killed = signal_group(replica, SIGKILL);
  }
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
      if (group == groups_.end() || group->expelled) break;
      group->expelled = event.cause;
      // A broken link is most often the first sign of a death, whose cause the exit is about to
      // tell.
      const bool dying = event.cause == quorum::Cause::link_lost;
      if (dying) {
        journal_.lost(event.id.replica, instant_of(event.at_ns));
      } else {
        journal_.died(event.id.replica, std::string(to_string(event.cause)),
                      instant_of(event.at_ns));
      }
      group->kill_at = now() + (dying ? 2 * std::chrono::milliseconds(config_.cluster.heartbeat_ms)
                                      : Duration::zero());
      if (event.cause == quorum::Cause::hang)
        end_hanging_group(static_cast<std::size_t>(group - groups_.begin()), event.text);
      kill_expelled_groups();
      break;
    }
    case quorum::EventKind::left: {
      // A rank that ends itself for an error says so before it does; its exit follows.
      const auto group = find(event.id.instance);
      if (group == groups_.end() || stop_requested_) break;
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
  if (report.instance != group.instance) return;  // it moves
  restarts_.entered(report.replica);
  if (group.entered_epoch != 0) return;
  group.entered_epoch = report.epoch;
  if (report.checkpoint.empty() || report.epoch == resumed_epoch_) return;
  // Somebody who was there before has the newer state: then this one only comes back.
  const bool is_first = std::all_of(groups_.begin(), groups_.end(), [&](const Group& other) {
    return other.entered_epoch == 0 || other.entered_epoch == report.epoch;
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
    groups_[replica].last_words =
        differs ? "its state differs from the others'" : "goes back with the others";
  }
  clean_step_ = std::max(std::exchange(resumed_step_, 0), report.clean_step);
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
  return group.entered_epoch != 0 && !group.expelled && !group.exit;
}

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
  for (auto& group : groups_)
    group.restart_at.reset();
  boundary_deadline_ = grace_end();
  ask_groups_to_stop();
}

Instant Controller::grace_end() const {
  return now() + std::chrono::duration_cast<Duration>(
                     std::chrono::duration<double>(config_.cluster.grace_seconds));
}

void Controller::ask_groups_to_stop() {
  stop_requested_ = true;
  if (control_) (void)control_->cast<&job::WorkerControl::stop_at_boundary>();
}

void Controller::end_if_nobody_lives() {
  if (!starting_.empty()) return;
  const bool any_lives = std::any_of(groups_.begin(), groups_.end(), [&](const Group& group) {
    return group.ended < config_.cluster.shards;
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
  if (!stop_requested_) {
    journal_.warning(signal == SIGINT
                         ? "interrupted: ending at the next step boundary, with a checkpoint; once "
                           "more ends at once"
                         : fmt::format("SIG{}: ending at the next step boundary, with a checkpoint",
                                       sigabbrev_np(signal)));
  }
  if (signal != SIGINT && !kill_deadline_) kill_deadline_ = grace_end();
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

#include "teson/controller/control/groups.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <utility>

namespace teson::controller {
namespace {

// No start may take longer than this many idle limits and this many times the slowest one so far.
constexpr int start_idle_limits_max = 30;
constexpr int start_ratio_max = 10;
// Whoever slept cannot say that others did nothing meanwhile.
constexpr Duration idle_between_looks_max = std::chrono::seconds(1);

}  // namespace

Group* Groups::find(std::uint64_t instance) {
  const auto found = std::ranges::find(groups_, instance, &Group::instance);
  return found == groups_.end() ? nullptr : &*found;
}

void Groups::resize(int replicas) {
  const ReplicaLifecycle life(shards(), run_.timeouts().quorum.heartbeat);
  while (size() > replicas)
    groups_.pop_back();
  while (size() < replicas)
    groups_.push_back({size(), run_.workers.exist() ? life.vacant() : life});
}

bool Groups::tell(Group& group, const ReplicaLifecycle::Event& event) {
  using enum ReplicaLifecycle::Command;
  const auto commands = group.life.on(event, now());
  if (const auto took = group.life.start_time())
    slowest_start_ = std::max(slowest_start_.value_or(*took), *took);
  for (const auto command : commands) {
    switch (command) {
      case dump_stacks:
        signal(group, SIGQUIT);
        stacks_.take();
        break;
      case kill:
        signal(group, SIGKILL);
        break;
      case kill_straggler:
        if (signal(group, SIGKILL)) group.life.on(ReplicaLifecycle::Killed{}, now());
        break;
      case report_hang:
        run_.journal.died(group.replica, std::string(to_string(quorum::Cause::hang)), now());
        break;
      case handle_end:
        return true;
    }
  }
  return false;
}

bool Groups::signal(const Group& group, int signal) {
  bool any = false;
  for (int shard = 0; shard < shards(); ++shard)
    any |= run_.workers.kill(group.replica, shard, signal);
  return any;
}

void Groups::tick() {
  stacks_.tick();
  const Instant now = teson::now();
  ReplicaLifecycle::Tick passed{
      std::min(now - std::exchange(last_tick_, now), idle_between_looks_max)};
  // Where membership is fixed, all wait for the last one.
  if (!run_.config.cluster.fault_tolerance &&
      !std::ranges::all_of(groups_, &ReplicaLifecycle::has_begun, &Group::life))
    passed.watched = {};
  if (run_.is_folder_stalled) passed.watched = {};  // a starting worker reads the run folder
  if (slowest_start_) {
    const Duration idle_max =
        ReplicaLifecycle::idle_heartbeats_max * run_.timeouts().quorum.heartbeat;
    passed.start_max =
        std::max(start_idle_limits_max * idle_max, start_ratio_max * *slowest_start_);
  }
  for (Group& group : groups_) {
    passed.owes_stack = stacks_.awaits(group.replica, shards());
    tell(group, passed);
  }
}

void Groups::kill_all() {
  for (const Group& group : groups_)
    signal(group, SIGKILL);
  run_.workers.kill_left(0, size());
}

void Groups::respawn(Group& group, reliability::Action action) {
  tell(group, ReplicaLifecycle::Scheduled{{}, action, group.life.next().stranded});
  group.respawn = {.action = action, .began = now()};
  run_.workers.respawn(group.replica, action == reliability::Action::move);
}

void Groups::vacate(Group& group) {
  run_.workers.vacate(group.replica);
  group = {group.replica, group.life.vacant(), group.predecessor};
  history_.entered(group.replica);  // a later one has tries of its own
  run_.journal.vacated(group.replica);
}

void Groups::on_listening(const job::ListeningReport& report) {
  Group& group = groups_[report.replica];
  if (run_.is_ending || report.instance != group.instance) return;
  group.listening[report.shard] = report;
  const bool meets_alone = run_.config.cluster.fault_tolerance;
  std::vector<job::GroupPlace> places;
  for (const Group& each : groups_) {
    if (meets_alone && &each != &group) continue;
    if (std::ssize(each.listening) < shards()) return;
    auto& place = places.emplace_back(job::GroupPlace{.instance = each.instance});
    for (const auto& [shard, told] : each.listening) {
      place.data_addresses.push_back(told.data_address);
      place.group_addresses.push_back(told.group_address);
    }
  }
  run_.workers.meet(meets_alone ? std::optional(group.replica) : std::nullopt, places);
}

std::vector<std::string> Groups::hosts(const Group& group) const {
  std::vector<std::string> hosts;
  for (int shard = 0; shard < shards(); ++shard)
    hosts.push_back(host(group, shard));
  return hosts;
}

int Groups::in_use() const {
  return static_cast<int>(std::ranges::count_if(
      groups_, [](const Group& group) { return !group.life.is_vacant() && !group.is_leaving(); }));
}

bool Groups::any_trains(const Group* besides) const {
  return std::ranges::any_of(groups_, [besides](const Group& group) {
    const auto& old = group.predecessor;
    return &group != besides &&
           (group.is_training() || (old && old->ended == 0 && !old->is_killed));
  });
}

reliability::Others Groups::others_that_train(const Group* besides) const {
  if (!any_trains(besides)) return reliability::Others::nobody;
  return run_.hosts.count > 0 ? reliability::Others::elsewhere : reliability::Others::here;
}

bool Groups::all_have_ended() const {
  return std::ranges::all_of(groups_, [](const Group& group) {
    return group.life.phase() == ReplicaLifecycle::Phase::ended && !group.respawn &&
           !group.predecessor;
  });
}

Blame Groups::blame() const {
  if (!run_.acts_on_health()) return Blame::job;
  return has_trained_before_ || slowest_start_ ? Blame::host : Blame::undecided;
}

}  // namespace teson::controller

// Which hosts are bad, and how the run gets others.

#include <algorithm>
#include <chrono>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/cluster/choose_workers.h"
#include "teson/cluster/control/controller.h"
#include "teson/cluster/control/node_shortage.h"

namespace teson::cluster {
namespace {

constexpr Duration census_interval = std::chrono::milliseconds(200);
constexpr Duration scheduler_interval = std::chrono::minutes(1);

std::string healthy_nodes_text(const NodeShortage& shortage, const HostCensus& census) {
  return fmt::format("{} of {} nodes are healthy", census.healthy, shortage.nodes);
}

}  // namespace

std::int64_t Controller::furthest_step() const {
  return std::max(furthest_step_, committed_before_);
}

// What else makes a machine seem sick is found again when it joins.
void Controller::remember_sick_hosts() {
  if (hosts_wanted_.health == HealthMode::ignore) return;
  for (const auto& [host, entry] : bad_hosts_.entries()) {
    sick_.emplace(host, false);
    journal_.warning(fmt::format("machine '{}' is used after all others: {}", host, entry.reason));
    if (hosts_wanted_.health == HealthMode::act) system_->avoid_host(host);
  }
}

void Controller::on_sick_host(const std::string& host, const std::string& reason, bool is_order) {
  if (ending_ || !hosts_ || hosts_wanted_.health == HealthMode::ignore) return;
  journal_.evidence(host, std::nullopt, reason);
  sick_[host] |= is_order;
  if (hosts_wanted_.health == HealthMode::act) system_->avoid_host(host);
}

void Controller::on_rejected_host(const std::string& host, const std::string& reason) {
  const std::string text = "it failed the admission check: " + reason;
  on_sick_host(host, text, false);
  remember_bad_host(host, text);
  host_problem_ = {ErrorKind::failed, fmt::format("host '{}': {}", host, text)};
}

void Controller::remember_bad_host(const std::string& host, const std::string& reason) {
  if (!hosts_ || hosts_wanted_.health != HealthMode::act) return;
  if (const auto added = bad_hosts_.add(host, furthest_step(), reason); !added)
    journal_.warning("later sessions will not know of this bad host: " + added.error().message);
}

bool Controller::has_spare(std::size_t replica, const std::string& besides) {
  if (!hosts_) return false;
  const auto census = hosts_->census(
      [&](const std::string& host) { return host == besides || is_unhealthy(host); });
  // A replica that spans hosts could "move" by swapping its ranks.
  return census.healthy >= nodes_needed() || (config_.cluster.replicas >= hosts_wanted_.count &&
                                              mesh_->can_move(replica * shards(), shards()));
}

Blame Controller::blame() const {
  if (!hosts_ || hosts_wanted_.health != HealthMode::act) return Blame::job;
  return has_trained_before_ || slowest_start_ ? Blame::host : Blame::undecided;
}

void Controller::look_for_hosts() {
  if (blame() == Blame::job || stop_requested_ || end_ || now() < look_for_hosts_) return;
  look_for_hosts_ = now() + census_interval;
  if (blame() == Blame::host) blame_abandoned_hosts();
  const auto census =
      hosts_->census([this](const std::string& host) { return is_unhealthy(host); });
  bool is_short = !mesh_ && census.admitted < nodes_needed();
  // The healthy hosts may have room for some of the replicas, though not for all.
  std::size_t room = mesh_ ? mesh_->free_places() / shards() : 0;
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    const auto next = groups_[replica].life.next();
    if (next.stranded == Stranded::no) continue;
    if (blame() == Blame::undecided && next.stranded == Stranded::cannot_start) continue;
    const bool fits = room > 0;
    if (fits) --room;
    if (!fits && !has_spare(replica, "")) {
      is_short = true;
    } else if (next.at && next.stranded == Stranded::cannot_start) {
      tell(replica, ReplicaLifecycle::Scheduled{now(), next.action});
    }
  }
  if (blame() == Blame::undecided && mesh_) judge_first_start();
  if (is_short && !end_) remedy_shortage(census);
}

std::set<std::string> Controller::hosts_in_use() const {
  std::set<std::string> hosts;
  for (std::size_t rank = 0; rank < groups_.size() * shards(); ++rank)
    hosts.insert(mesh_->host(rank));
  return hosts;
}

void Controller::judge_first_start() {
  const auto& suspects = first_start_.suspects();
  if (suspects.empty() || !starting_.empty()) return;
  const auto used = hosts_in_use();
  const auto census = hosts_->census([&](const std::string& host) {
    return used.contains(host) || suspects.contains(host) || is_unhealthy(host);
  });
  const auto verdict = first_start_.judge(census.healthy, census.may_grow, now());
  if (verdict == FirstStart::Verdict::blame_job)
    give_up(host_problem_.message, host_problem_.kind == ErrorKind::invalid);
  if (verdict != FirstStart::Verdict::try_spares) return;
  journal_.warning("no replica has started; trying the spares, in case the hosts are at fault");
  for (const auto& [host, reason] : suspects)
    system_->avoid_host(host);
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    restarts_.entered(static_cast<int>(replica));  // another host deserves tries of its own
    if (const auto next = groups_[replica].life.next(); next.at)
      tell(replica, ReplicaLifecycle::Scheduled{now(), next.action});
  }
}

// A suspect that still holds workers is judged by how they fare.
void Controller::blame_abandoned_hosts() {
  for (const auto& [host, reason] : first_start_.take_abandoned()) {
    if (sick_.contains(host) || hosts_in_use().contains(host)) continue;
    on_sick_host(host, reason, false);
    remember_bad_host(host, reason);
  }
}

bool Controller::cannot_start(std::size_t replica) const {
  const ReplicaLifecycle& life = groups_[replica].life;
  if (life.next().stranded != Stranded::no) return life.next().stranded == Stranded::cannot_start;
  return life.has_failed_to_start() && !starting_.contains(replica) &&
         !sick_host_of(replica).empty();
}

NodeShortage Controller::describe_shortage(const HostCensus& census) {
  int training = 0;
  int failed = 0;
  int starting = 0;
  int joined = 0;  // the quorum; such a one may be waiting for those that are stranded
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    const ReplicaLifecycle& life = groups_[replica].life;
    if (life.is_vacant()) continue;
    if (is_training(groups_[replica])) ++training;
    if (cannot_start(replica)) {
      ++failed;
    } else if (life.start_time() && life.phase() <= ReplicaLifecycle::Phase::training) {
      ++joined;
    } else if (life.next().stranded == Stranded::no) {
      ++starting;
    }
  }
  const int nodes = nodes_needed();
  const int needed = config_.cluster.min_replicas;
  NodeShortage shortage{
      .nodes = nodes,
      .may_improve = census.may_grow || (mesh_ && starting > 0) ||
                     (joined >= needed && (training < joined || !first_commit_)),
      .has_quorum = training >= needed,
      // Survivors keep waiting for a quorum, since the state in their memory is not saved.
      .is_stuck = mesh_ ? (training == 0 && replicas_in_use() - failed < needed)
                        : census.expected > 0 && census.expected - census.rejected < nodes,
      .suspects = bad_hosts_.suspects(furthest_step()),
      .has_bad_hosts = !census.bad.empty(),
      .has_room_for_quorum =
          mesh_ && blame() == Blame::host && census.healthy >= scaling_.nodes_for(needed)};
  if (scheduler_ != nullptr && hosts_wanted_.names.empty())
    shortage.renewal = scheduler_->renewal();
  const bool may_be_mistake = host_problem_.kind == ErrorKind::invalid && !first_commit_;
  if (mesh_ ? shortage.is_stuck && (census.healthy == 0 || may_be_mistake)
            : census.admitted == 0 && census.rejected > 0) {
    stalled_since_ = stalled_since_.value_or(now());
    shortage.stalled = now() - *stalled_since_;
  }
  return shortage;
}

void Controller::remedy_shortage(const HostCensus& census) {
  NodeShortage shortage = describe_shortage(census);
  Remedy remedy = choose_remedy(shortage);
  if (remedy == Remedy::wait) return;
  if (remedy == Remedy::fail) return give_up_for(shortage, census);
  if (now() < ask_scheduler_) return;
  ask_scheduler_ = now() + scheduler_interval;
  const std::string state = healthy_nodes_text(shortage, census);
  bad_hosts_.reload();
  std::set<std::string> bad = bad_hosts_.names();
  bad.insert(census.bad.begin(), census.bad.end());
  const auto supply = scheduler_->find_nodes(shortage.nodes, bad);
  if (!supply && (remedy == Remedy::grow || shortage.has_quorum))
    return journal_.warning(
        fmt::format("{}, and there are no others: {}", state, supply.error().message));
  if (remedy == Remedy::grow) return journal_.warning(state + "; waiting for new pods");
  shortage.supply = supply.value_or(Scheduler::Supply::enough);
  // Hosts that are merely drained or unhealthy are not excluded, and may recover.
  if (shortage.supply == Scheduler::Supply::too_few && bad_hosts_.entries().empty())
    shortage.supply = Scheduler::Supply::down;
  remedy = choose_remedy(shortage);
  if (remedy == Remedy::fail) return give_up_for(shortage, census);
  if (remedy == Remedy::wait)
    return journal_.warning(state + ", and there are no others in the partition");
  stop_reason_ = state + ", so the job is requeued for others";
  if (shortage.has_quorum) {
    journal_.warning(stop_reason_ + ": ending at the next step boundary, with a checkpoint");
    // No scheduler counts the seconds, so the checkpoint may take as long as it needs.
    boundary_deadline_ = grace_end();
    return ask_groups_to_stop();
  }
  journal_.warning(stop_reason_);
  end({.kind = job::EndKind::stopped});
  kill_all_groups();
}

void Controller::give_up_for(const NodeShortage& shortage, const HostCensus& census) {
  const bool blames_job = census.healthy == 0 || shortage.suspects >= suspects_max(shortage.nodes);
  if (blames_job) (void)bad_hosts_.acquit_suspects(furthest_step());
  const std::string state = healthy_nodes_text(shortage, census);
  if (host_problem_.message.empty())
    return give_up(state + ", and this allocation cannot get others; resume in a new one");
  give_up(fmt::format("{}; {}", state, host_problem_.message),
          host_problem_.kind == ErrorKind::invalid);
}

void Controller::settle_bad_hosts() {
  if (end_ && end_->users_mistake) (void)bad_hosts_.acquit_suspects(furthest_step());
  if (scheduler_ == nullptr) return;
  bad_hosts_.reload();
  scheduler_->exclude(bad_hosts_.names());
}

void Controller::warn_of_idle_cores() {
  std::map<std::string, HostLoad> by_name;
  for (std::size_t rank = 0; rank < groups_.size() * shards(); ++rank) {
    const std::string host = mesh_->host(rank);
    if (host.empty()) continue;  // vacant
    HostLoad& load = by_name[host];
    ++load.workers;
    for (const auto& [shard, told] : groups_[rank / shards()].listening)
      if (static_cast<std::size_t>(shard) == rank % shards())
        load.cores = std::max(load.cores, told.cores);
  }
  std::vector<HostLoad> loads;
  for (const auto& [host, load] : by_name)
    loads.push_back(load);
  const std::string warning = idle_cores_warning(config_, replicas_in_use(), loads);
  if (!warning.empty()) journal_.warning(warning);
}

}  // namespace teson::cluster

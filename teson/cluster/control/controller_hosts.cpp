// Which hosts are bad, and how the run gets others.

#include <algorithm>
#include <chrono>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/cluster/control/controller.h"
#include "teson/cluster/control/node_shortage.h"

namespace teson::cluster {
namespace {

constexpr Duration census_interval = std::chrono::milliseconds(200);
constexpr Duration scheduler_interval = std::chrono::minutes(1);

}  // namespace

std::int64_t Controller::furthest_step() const {
  return std::max(furthest_step_, journal_.committed_before());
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
      [&](const std::string& host) { return host == besides || sick_.contains(host); });
  // A replica that spans hosts could "move" by swapping its ranks.
  return census.healthy >= hosts_wanted_.count ||
         (config_.cluster.replicas >= hosts_wanted_.count &&
          mesh_->can_move(replica * shards(), shards()));
}

Blame Controller::blame() const {
  if (!hosts_ || hosts_wanted_.health != HealthMode::act) return Blame::job;
  return has_trained_before_ || slowest_start_ ? Blame::host : Blame::undecided;
}

void Controller::look_for_hosts() {
  if (blame() == Blame::job || stop_requested_ || end_ || now() < look_for_hosts_) return;
  look_for_hosts_ = now() + census_interval;
  const auto census =
      hosts_->census([this](const std::string& host) { return sick_.contains(host); });
  bool is_short = !mesh_ && census.admitted < hosts_wanted_.count;
  std::size_t failed = 0;
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    const auto next = groups_[replica].life.next();
    if (next.stranded == Stranded::no) continue;
    if (next.stranded == Stranded::cannot_start) ++failed;
    if (blame() == Blame::undecided && next.stranded == Stranded::cannot_start) continue;
    if (!has_spare(replica, "")) {
      is_short = true;
    } else if (next.at && next.stranded == Stranded::cannot_start) {
      tell(replica, ReplicaLifecycle::Scheduled{now(), next.action});
    }
  }
  if (blame() == Blame::undecided && failed == groups_.size())
    return give_up(host_problem_.message, host_problem_.kind == ErrorKind::invalid);
  if (is_short) remedy_shortage(census);
}

void Controller::remedy_shortage(const HostCensus& census) {
  const int nodes = hosts_wanted_.count;
  const auto count = [this](const auto& holds) {
    return static_cast<int>(std::ranges::count_if(groups_, holds));
  };
  const int training = count([this](const Group& group) { return is_training(group); });
  const int failed = count(
      [](const Group& group) { return group.life.next().stranded == Stranded::cannot_start; });
  // One that has joined the quorum may be waiting for those that are stranded.
  const int starting = count([](const Group& group) {
    return group.life.next().stranded == Stranded::no &&
           (!group.life.start_time() || group.life.phase() > ReplicaLifecycle::Phase::training);
  });
  const int replicas = config_.cluster.replicas;
  const int needed = config_.cluster.min_replicas;
  const int joined = count([](const Group& group) {
    return group.life.start_time() && group.life.phase() <= ReplicaLifecycle::Phase::training;
  });
  NodeShortage shortage{
      .nodes = nodes,
      .may_improve = census.may_grow || (mesh_ && starting > 0) ||
                     (joined >= needed && (training < joined || !first_commit_)),
      .has_quorum = training >= needed,
      // Survivors keep waiting for a quorum, since the state in their memory is not saved.
      .is_stuck = mesh_ ? (training == 0 && replicas - failed < needed)
                        : census.expected > 0 && census.expected - census.rejected < nodes,
      .suspects = bad_hosts_.suspects(furthest_step()),
      .has_bad_hosts = !census.bad.empty()};
  if (scheduler_ != nullptr && hosts_wanted_.names.empty())
    shortage.renewal = scheduler_->renewal();
  const Remedy remedy = choose_remedy(shortage);
  if (remedy == Remedy::wait) return;
  const std::string state = fmt::format("{} of {} nodes are healthy", census.healthy, nodes);
  if (remedy == Remedy::fail) {
    if (census.healthy == 0 || shortage.suspects >= suspects_max(nodes))
      (void)bad_hosts_.acquit_suspects(furthest_step());
    return give_up(host_problem_.message.empty()
                       ? state + ", and this allocation cannot get others; resume in a new one"
                       : fmt::format("{}; {}", state, host_problem_.message),
                   host_problem_.kind == ErrorKind::invalid && !host_problem_.message.empty());
  }
  if (now() < ask_scheduler_) return;
  ask_scheduler_ = now() + scheduler_interval;
  const auto found = scheduler_->find_nodes(nodes, census.bad);
  if (!found && (remedy == Remedy::grow || shortage.has_quorum))
    return journal_.warning(
        fmt::format("{}, and there are no others: {}", state, found.error().message));
  if (remedy == Remedy::grow) return journal_.warning(state + "; waiting for new pods");
  stop_reason_ = state + ", so the job is requeued for others";
  if (shortage.has_quorum) return stop_in_time(stop_reason_);
  journal_.warning(stop_reason_);
  end({.kind = job::EndKind::stopped});
  kill_all_groups();
}

}  // namespace teson::cluster

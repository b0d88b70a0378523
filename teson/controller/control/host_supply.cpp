#include "teson/controller/control/host_supply.h"

#include <algorithm>
#include <chrono>

#include <fmt/format.h>

namespace teson::controller {
namespace {

constexpr Duration census_interval = std::chrono::milliseconds(200);
constexpr Duration scheduler_interval = std::chrono::minutes(1);

std::string healthy_nodes_text(const NodeShortage& shortage, const hosts::HostCensus& census) {
  return fmt::format("{} of {} nodes are healthy", census.healthy, shortage.nodes);
}

}  // namespace

void HostSupply::on_rejected(const std::string& host, const std::string& reason) {
  // A census may count the rejection before this event arrives, and acquit all hosts.
  if (has_blamed_job_) return;
  const std::string text = "it failed the admission check: " + reason;
  cordon_.on_unhealthy(host, text);
  cordon_.remember(host, text);
  problem_ = {ErrorKind::failed, fmt::format("host '{}': {}", host, text)};
}

void HostSupply::on_restart(const GroupEnd& ended, const Restart& restart,
                            const std::string& cause) {
  const bool is_stranded = !restart.problem.empty();
  if (is_stranded)
    problem_ = {ended.is_mistake() ? ErrorKind::invalid : ErrorKind::failed, restart.problem};
  const std::string reason = restart.host_is_sick
                                 ? fmt::format("its workers ended {} times within an hour",
                                               GroupRestarts::ends_on_host_max)
                                 : "a replica fails there: " + cause;
  // If only unhealthy hosts are left, the next try goes to the one that has failed least.
  if (ended.host_is_sick && !ended.trained && !ended.is_intended)
    cordon_.add(ended.exit.host, Cordon::Reason::unhealthy);
  if (ended.blame == Blame::undecided) {
    if (is_stranded) first_start_.failed(ended.replica, ended.exit.host, reason);
  } else if (is_stranded || restart.host_is_sick) {
    if (!ended.host_is_sick) cordon_.on_unhealthy(ended.exit.host, reason);
    cordon_.remember(ended.exit.host, reason);
  }
}

bool HostSupply::has_spare(const Group& group, const std::string& besides) {
  if (run_.hosts.count == 0) return false;
  if (cordon_.census({besides}).healthy >= resizer_.nodes_needed()) return true;
  // A replica that spans hosts could "move" by swapping its ranks.
  return run_.config.cluster.replicas >= run_.hosts.count && run_.workers.can_move(group.replica);
}

void HostSupply::tick() {
  const Blame blame = groups_.blame();
  if (blame == Blame::job || stops_.is_stopping() || stops_.has_ended() || now() < next_census_)
    return;
  next_census_ = now() + census_interval;
  if (blame == Blame::host) blame_abandoned_hosts();
  const hosts::HostCensus census = cordon_.census();
  cordon_.hand_in();
  bool is_short = !run_.workers.exist() && census.admitted < resizer_.nodes_needed();
  // The healthy hosts may have room for some of the replicas, though not for all.
  std::size_t room = run_.workers.free_places() / groups_.shards();
  for (Group& group : groups_) {
    const auto next = group.life.next();
    if (next.stranded == Stranded::no) continue;
    if (blame == Blame::undecided && next.stranded == Stranded::cannot_start) continue;
    const bool fits = room > 0;
    if (fits) --room;
    if (!fits && !has_spare(group, "")) {
      is_short = true;
    } else if (next.at && next.stranded == Stranded::cannot_start) {
      groups_.tell(group, ReplicaLifecycle::Scheduled{now(), next.action});
    }
  }
  if (blame == Blame::undecided && run_.workers.exist()) judge_first_start();
  if (is_short && !stops_.has_ended()) remedy_shortage(census);
}

std::set<std::string> HostSupply::hosts_in_use() const {
  std::set<std::string> hosts;
  for (const Group& group : groups_)
    std::ranges::move(groups_.hosts(group), std::inserter(hosts, hosts.end()));
  return hosts;
}

void HostSupply::judge_first_start() {
  const auto& suspects = first_start_.suspects();
  const auto respawns = [](const Group& group) { return group.respawn.has_value(); };
  if (suspects.empty() || std::ranges::any_of(groups_, respawns)) return;
  std::set<std::string> taken = hosts_in_use();
  for (const auto& [host, reason] : suspects)
    taken.insert(host);
  const hosts::HostCensus census = cordon_.census(taken);
  const auto verdict = first_start_.judge(census.healthy, census.may_grow, now());
  if (verdict == FirstStart::Verdict::blame_job)
    stops_.give_up(problem_.message, problem_.kind == ErrorKind::invalid);
  if (verdict != FirstStart::Verdict::try_spares) return;
  run_.journal.warning(job::Topic::cost,
                       "no replica has started; trying the spares, in case the hosts are at fault");
  for (const auto& [host, reason] : suspects)
    cordon_.add(host, Cordon::Reason::suspect);
  for (Group& group : groups_) {
    groups_.history().entered(group.replica);  // another host deserves tries of its own
    if (const auto next = group.life.next(); next.at)
      groups_.tell(group, ReplicaLifecycle::Scheduled{now(), next.action});
  }
}

// A suspect that still holds workers is judged by how they fare.
void HostSupply::blame_abandoned_hosts() {
  for (const auto& [host, reason] : first_start_.take_abandoned()) {
    if (cordon_.has(host, Cordon::Reason::unhealthy) || hosts_in_use().contains(host)) continue;
    cordon_.on_unhealthy(host, reason);
    cordon_.remember(host, reason);
  }
}

bool HostSupply::cannot_start(const Group& group) const {
  const Stranded stranded = group.life.next().stranded;
  if (stranded != Stranded::no) return stranded == Stranded::cannot_start;
  return group.life.has_failed_to_start() && !group.respawn &&
         !cordon_.unhealthy_host_of(group.replica).empty();
}

NodeShortage HostSupply::describe_shortage(const hosts::HostCensus& census) {
  int training = 0;
  int failed = 0;
  int starting = 0;
  int joined = 0;  // the quorum; such a one may be waiting for those that are stranded
  for (const Group& group : groups_) {
    const ReplicaLifecycle& life = group.life;
    if (life.is_vacant()) continue;
    if (group.is_training()) ++training;
    if (cannot_start(group)) {
      ++failed;
    } else if (life.start_time() && life.phase() <= ReplicaLifecycle::Phase::training) {
      ++joined;
    } else if (life.next().stranded == Stranded::no) {
      ++starting;
    }
  }
  const bool has_workers = run_.workers.exist();
  const int nodes = resizer_.nodes_needed();
  const int needed = run_.config.cluster.min_replicas;
  // Hosts that earlier sessions remembered are used last, but are tried before the run gives up.
  const int usable = census.healthy + cordon_.count_only_recalled(census);
  NodeShortage shortage{
      .nodes = nodes,
      .may_improve = census.may_grow || (has_workers && starting > 0) ||
                     (joined >= needed && (training < joined || !run_.first_commit)),
      .has_quorum = training >= needed,
      // Survivors keep waiting for a quorum, since the state in their memory is not saved.
      .is_stuck = has_workers ? (training == 0 && groups_.in_use() - failed < needed)
                              : census.expected > 0 && census.expected - census.rejected < nodes,
      .suspects = cordon_.remembered().suspects(run_.furthest_step()),
      .has_bad_hosts = !census.bad.empty(),
      .has_room_for_quorum = has_workers && groups_.blame() == Blame::host &&
                             usable >= resizer_.scaling().nodes_for(needed)};
  if (run_.scheduler != nullptr && run_.hosts.names.empty()) shortage.renewal = run_.renewal();
  // If no agent can start, other nodes would fare no better.
  if (!has_workers && census.admitted + census.rejected == 0 &&
      shortage.renewal == hosts::Scheduler::Renewal::requeue)
    shortage.renewal = hosts::Scheduler::Renewal::none;
  const bool may_be_mistake = problem_.kind == ErrorKind::invalid && !run_.first_commit;
  if (has_workers ? shortage.is_stuck && (census.healthy == 0 || may_be_mistake)
                  : census.admitted == 0 && census.rejected > 0) {
    stalled_since_ = stalled_since_.value_or(now());
    shortage.stalled = now() - *stalled_since_;
  }
  return shortage;
}

void HostSupply::remedy_shortage(const hosts::HostCensus& census) {
  NodeShortage shortage = describe_shortage(census);
  Remedy remedy = choose_remedy(shortage);
  if (remedy == Remedy::wait) return;
  if (remedy == Remedy::fail) return give_up_for(shortage, census);
  if (now() < ask_scheduler_) return;
  ask_scheduler_ = now() + scheduler_interval;
  const std::string state = healthy_nodes_text(shortage, census);
  BadHosts& remembered = cordon_.remembered();
  remembered.reload();
  std::set<std::string> bad = remembered.names();
  bad.insert(census.bad.begin(), census.bad.end());
  const auto supply = run_.scheduler->find_nodes(shortage.nodes, bad);
  if (!supply && supply.error().kind == ErrorKind::invalid) {
    shortage.renewal = hosts::Scheduler::Renewal::none;
    if (choose_remedy(shortage) == Remedy::fail)
      return stops_.give_up(state + ", and there are no others: " + supply.error().message);
  }
  if (!supply && (remedy == Remedy::grow || shortage.has_quorum))
    return run_.journal.warning(job::Topic::cost,
                                state + ", and there are no others: " + supply.error().message);
  if (remedy == Remedy::grow)
    return run_.journal.warning(job::Topic::cost, state + "; waiting for new pods");
  shortage.supply = supply.value_or(hosts::Scheduler::Supply::enough);
  // Hosts that are merely drained or unhealthy are not excluded, and may recover.
  if (shortage.supply == hosts::Scheduler::Supply::too_few && remembered.entries().empty())
    shortage.supply = hosts::Scheduler::Supply::down;
  remedy = choose_remedy(shortage);
  if (remedy == Remedy::fail) return give_up_for(shortage, census);
  if (remedy == Remedy::wait)
    return run_.journal.warning(job::Topic::cost,
                                state + ", and there are no others in the partition");
  stops_.requeue(state + ", so the job is requeued for others", shortage.has_quorum);
}

void HostSupply::give_up_for(const NodeShortage& shortage, const hosts::HostCensus& census) {
  has_blamed_job_ = census.healthy == 0 || shortage.suspects >= suspects_max(shortage.nodes);
  if (has_blamed_job_) (void)cordon_.remembered().acquit_suspects(run_.furthest_step());
  const std::string state = healthy_nodes_text(shortage, census);
  if (!run_.workers.exist() && census.admitted + census.rejected == 0)
    return stops_.give_up(
        fmt::format("no agent has joined; see their logs in '{}'. If they were still starting, {}",
                    run_.paths.logs().string(), quorum::timeout_advice));
  if (problem_.message.empty())
    return stops_.give_up(state + ", and this allocation cannot get others; resume in a new one");
  stops_.give_up(state + "; " + problem_.message, problem_.kind == ErrorKind::invalid);
}

}  // namespace teson::controller

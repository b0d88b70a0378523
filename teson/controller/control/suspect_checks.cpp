#include "teson/controller/control/suspect_checks.h"

#include <algorithm>

#include <fmt/format.h>

namespace teson::controller {

void SuspectChecks::add(const std::string& host) {
  if (run_.hosts.deep_check.command.empty() || run_.hosts.count == 0 || host.empty()) return;
  const auto last = checked_.find(host);
  const bool is_repeat = last != checked_.end() && run_.furthest_step() <= last->second.step &&
                         now() < last->second.at + hosts::deep_recheck_interval;
  if (!is_repeat) suspects_.insert(host);
}

// Where a spawn will land, and where the predecessor of a moving group runs, is not known.
bool SuspectChecks::may_hold_workers(const std::string& host) {
  return std::ranges::any_of(groups_, [&](const Group& group) {
    if (group.respawn || group.predecessor) return true;
    return group.life.phase() != ReplicaLifecycle::Phase::ended &&
           std::ranges::count(groups_.hosts(group), host) > 0;
  });
}

void SuspectChecks::start_due(const std::string& occupied) {
  for (const std::string& host : std::set(suspects_)) {
    if (host == occupied || cordon_.under_check().contains(host) || may_hold_workers(host))
      continue;
    suspects_.erase(host);
    if (!run_.workers.start_deep_check(host)) continue;
    checked_[host] = {run_.furthest_step(), now()};
    cordon_.set_under_check(host, true);
    run_.journal.warning(
        job::Topic::cost,
        fmt::format("a failure began on host '{}', so it runs the deep check", host));
  }
}

}  // namespace teson::controller

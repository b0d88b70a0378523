#include "teson/controller/control/fault_injector.h"

#include <algorithm>
#include <csignal>

namespace teson::controller {

FaultInjector::FaultInjector(const RunContext& run, Groups& groups, const job::FaultPlan& plan)
    : run_(run), groups_(groups), plan_(plan), done_(plan.random.size()) {
  for (int replica = 0; replica < run.config.cluster.replicas; ++replica)
    take_planned_fault(replica);  // of earlier sessions
}

bool FaultInjector::take_planned_fault(int replica) {
  bool has_fired = false;
  for (const job::Fault& fault : plan_.faults) {
    if (fault.replica == replica && fault.kind != job::FaultKind::nan &&
        job::claimed_at(run_.paths.faults(), fault))
      has_fired |= fired_.insert(fault.name()).second;
  }
  return has_fired;
}

Instant FaultInjector::deadline() const {
  Instant deadline = Instant::max();
  for (std::size_t i = 0; run_.first_commit && i < done_.size(); ++i) {
    const Instant due = *run_.first_commit + plan_.random[i].time_of(done_[i]);
    // One that is overdue waits for a victim, or is beyond the plan's count.
    if (due > now()) deadline = std::min(deadline, due);
  }
  return deadline;
}

// Random faults come from outside, at any instruction of the victim.
void FaultInjector::inject_due() {
  const Instant now = teson::now();
  for (std::size_t i = 0; run_.first_commit && i < done_.size(); ++i) {
    const job::RandomFaults& random = plan_.random[i];
    std::int64_t& done = done_[i];
    if (random.count && done >= *random.count) continue;
    if (now < *run_.first_commit + random.time_of(done)) continue;
    std::vector<Group*> candidates;
    for (Group& group : groups_)
      if (group.is_training() && !group.injected) candidates.push_back(&group);
    // Never the last one that has the state: that would be another experiment.
    if (candidates.size() < 2) continue;
    Group& victim = *candidates[random.victim_of(done++, static_cast<int>(candidates.size()))];
    victim.injected = true;
    const int signal = random.kind == job::FaultKind::stop       ? SIGSTOP
                       : random.kind == job::FaultKind::segfault ? SIGSEGV
                                                                 : SIGKILL;
    run_.journal.injected(victim.replica, std::string(to_string(random.kind)), now);
    // Of its processes another one each time.
    run_.workers.kill(victim.replica, static_cast<int>(done % groups_.shards()), signal);
  }
}

}  // namespace teson::controller

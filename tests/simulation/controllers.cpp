// What happens to a simulated run's controller: it is lost, frozen, or told to stop at a bad time.
#include <algorithm>
#include <chrono>
#include <csignal>
#include <vector>

#include "teson/cluster/takeover/lease.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {

using namespace std::chrono_literals;

void JobScenario::disturb_controllers() {
  expected_.failures.reset();
  for (std::uint64_t rounds = 1 + random_.below(3); rounds > 0 && !end_; --rounds) {
    const int passes = passes_ - trials_ + 1 + static_cast<int>(random_.below(40));
    for (const Instant limit = now() + 1min; passes_ - trials_ < passes && !end_ && now() < limit;
         sleep_for(10ms))
      keep_going();
    hosts_ > 0 && random_.below(4) > 0 ? lose_controller() : stop_during_recovery();
    ++strikes_;
  }
}

void JobScenario::stop_during_recovery() {
  const bool is_stop_first = random_.below(3) == 0;
  if (is_stop_first) signal_run();
  sleep_for(sim::draw(random_, 20ms));
  tell("workers are killed around a signal");
  random_.below(2) == 0 ? kill_workers() : cluster_->signal(choose(workers_), SIGKILL);
  cluster_->wake_kernel();
  sleep_for(sim::draw(random_, random_.below(2) == 0 ? 10ms : 200ms));
  if (!is_stop_first) signal_run();
}

// One host's workers share the controller's fate, as if it ran there.
void JobScenario::lose_controller() {
  const job::RunPaths paths{config_.run.dir};
  const int lost = controller_;
  // Half of the time, while a worker is about to publish a checkpoint.
  const Instant aim_until = now() + (random_.below(2) == 0 ? 2s : 0s);
  disk_.slow_until = aim_until;
  for (disk_.publisher = 0; disk_.publisher == 0 && now() < aim_until;)
    sleep_for(2ms);
  disk_.slow_until = {};
  expected_.records = expected_.all_work = expected_.all_are_heard = false;
  if (choose({lost}) == 0 || !tell_controller_) return;
  std::vector<int> node = cluster_->living(0);
  for (const int process : cluster_->living(1))
    if (process != agents_[1]) node.push_back(process);
  const bool is_frozen = random_.below(3) > 0;
  tell(is_frozen ? "the controller's node is frozen" : "the controller's node is lost");
  for (const int process : node)
    cluster_->signal(process, is_frozen ? SIGSTOP : SIGKILL);
  const int frozen_agent = std::exchange(agents_[1], 0);
  cluster_->signal(frozen_agent, SIGSTOP);
  cluster_->wake_kernel();
  tell_controller_ = {};

  std::vector watches(2, cluster::LeaseWatch(paths));
  for (const Instant end = now() + cluster::LeaseWatch::expiry; now() < end; sleep_for(1s))
    std::ranges::for_each(watches, &cluster::LeaseWatch::look);
  for (cluster::LeaseWatch& watch : watches) {
    const auto claimed = watch.claim();
    if (claimed && std::exchange(claimed_lease_, claimed)) fault("two agents have won the lease");
  }
  if (!claimed_lease_) return fault("nobody has won the lease");
  // Real agents find the new address in the run's folder.
  ++port_;
  for (std::size_t host = 2; host < agents_.size(); ++host)
    cluster_->signal(agents_[host], SIGKILL);
  controller_ = cluster_->start(0, "controller");
  for (const Instant limit = now() + 5s; !tell_controller_ && now() < limit;)
    sleep_for(10ms);
  keep_going();
  sleep_for(sim::draw(random_, 15s));

  tell("the lost node wakes up");
  disk_.fenced.insert(node.begin(), node.end());
  for (const int process : node)
    cluster_->signal(process, SIGCONT);
  cluster_->wake_kernel();
  sleep_for(5s);
  if (choose({lost}) != 0) fault("a controller lives on beside its successor");
  if (disk_.has_fenced_checkpoint) fault("a worker of the lost controller has published");
  cluster_->signal(frozen_agent, SIGKILL);
}

}  // namespace teson::simulation

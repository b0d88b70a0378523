#include "tests/simulation/controllers.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <vector>

#include "teson/controller/takeover/lease.h"
#include "teson/controller/takeover/succession.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {

using namespace std::chrono_literals;

bool Controllers::begin_session(std::optional<controller::Lease>& lease) {
  const job::RunPaths paths{job_.config_.run.dir};
  if (!claimed_lease_) {
    unlock({paths.dir, paths.lock(), paths.checkpoints(), paths.checkpoints() / ".lock"});
    return false;
  }
  lease.emplace(*std::exchange(claimed_lease_, {}));
  if (const auto fenced = controller::fence_predecessor(job_.config_); !fenced)
    job_.fault(fenced.error().message);
  return true;
}

void Controllers::guard(std::optional<controller::Lease>& lease, hosts::EventQueue& queue) const {
  if (!are_struck_) return;
  if (!lease) lease.emplace(controller::Lease::create({job_.config_.run.dir}, "").value());
  queue.set_guard([&lease] { lease->confirm(); });
}

void Controllers::disturb() {
  job_.expected_.failures.reset();
  for (std::uint64_t rounds = 1 + job_.random_.below(3); rounds > 0 && !job_.end_; --rounds) {
    const int passes = job_.passes_ - job_.trials_ + 1 + static_cast<int>(job_.random_.below(40));
    for (const Instant limit = now() + 1min;
         job_.passes_ - job_.trials_ < passes && !job_.end_ && now() < limit; sleep_for(10ms))
      job_.keep_going();
    job_.hosts_ > 0 && job_.random_.below(4) > 0 ? lose_controller() : stop_during_recovery();
    ++job_.strikes_;
  }
}

void Controllers::stop_during_recovery() {
  const bool is_stop_first = job_.random_.below(3) == 0;
  if (is_stop_first) job_.signal_run();
  sleep_for(sim::draw(job_.random_, 20ms));
  job_.tell("workers are killed around a signal");
  job_.random_.below(2) == 0 ? job_.kill_workers()
                             : job_.cluster_->signal(job_.choose(job_.workers_), SIGKILL);
  job_.cluster_->wake_kernel();
  sleep_for(sim::draw(job_.random_, job_.random_.below(2) == 0 ? 10ms : 200ms));
  if (!is_stop_first) job_.signal_run();
}

// One host's workers share the controller's fate, as if it ran there.
void Controllers::lose_controller() {
  const job::RunPaths paths{job_.config_.run.dir};
  const int lost = job_.controller_;
  // Half of the time, while a worker is about to publish a checkpoint.
  const Instant aim_until = now() + (job_.random_.below(2) == 0 ? 2s : 0s);
  job_.disk_.slow_until = aim_until;
  for (job_.disk_.publisher = 0; job_.disk_.publisher == 0 && now() < aim_until;)
    sleep_for(2ms);
  job_.disk_.slow_until = {};
  job_.expected_.records = job_.expected_.all_work = job_.expected_.all_are_heard = false;
  if (job_.choose({lost}) == 0 || !job_.tell_controller_) return;
  std::vector<int> node = job_.cluster_->living(0);
  for (const int process : job_.cluster_->living(1))
    if (process != job_.agents_[1]) node.push_back(process);
  const bool is_frozen = job_.random_.below(3) > 0;
  job_.tell(is_frozen ? "the controller's node is frozen" : "the controller's node is lost");
  for (const int process : node)
    job_.cluster_->signal(process, is_frozen ? SIGSTOP : SIGKILL);
  const int frozen_agent = std::exchange(job_.agents_[1], 0);
  job_.cluster_->signal(frozen_agent, SIGSTOP);
  job_.cluster_->wake_kernel();
  job_.tell_controller_ = {};

  std::vector watches(2, controller::LeaseWatch(paths));
  for (const Instant end = now() + controller::LeaseWatch::expiry; now() < end; sleep_for(1s))
    std::ranges::for_each(watches, &controller::LeaseWatch::look);
  for (controller::LeaseWatch& watch : watches) {
    const auto claimed = watch.claim();
    if (claimed && std::exchange(claimed_lease_, claimed))
      job_.fault("two agents have won the lease");
  }
  if (!claimed_lease_) return job_.fault("nobody has won the lease");
  // Real agents find the new address in the run's folder.
  ++port_;
  for (std::size_t host = 2; host < job_.agents_.size(); ++host)
    job_.cluster_->signal(job_.agents_[host], SIGKILL);
  job_.controller_ = job_.cluster_->start(0, "controller");
  for (const Instant limit = now() + 5s; !job_.tell_controller_ && now() < limit;)
    sleep_for(10ms);
  job_.keep_going();
  sleep_for(sim::draw(job_.random_, 15s));

  job_.tell("the lost node wakes up");
  job_.disk_.fenced.insert(node.begin(), node.end());
  for (const int process : node)
    job_.cluster_->signal(process, SIGCONT);
  job_.cluster_->wake_kernel();
  sleep_for(5s);
  if (job_.choose({lost}) != 0) job_.fault("a controller lives on beside its successor");
  if (job_.disk_.has_fenced_checkpoint) job_.fault("a worker of the lost controller has published");
  job_.cluster_->signal(frozen_agent, SIGKILL);
}

}  // namespace teson::simulation

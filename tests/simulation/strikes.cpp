// What happens to a simulated run.
#include <algorithm>
#include <array>
#include <chrono>
#include <filesystem>
#include <mutex>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <signal.h>
#include <string.h>

#include "teson/base/thread.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/run_folder.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"
#include "tests/simulation/unusable_hosts.h"

namespace teson::simulation {
namespace {

using namespace std::chrono_literals;

constexpr std::uint64_t strikes_max = 6;
constexpr Duration strike_interval = 500ms;
constexpr Duration reduction_max = 2ms;
constexpr Duration row_interval = 20ms;
/// From a worker's trials until it has joined.
constexpr Duration joining_max = 10ms;
constexpr Duration following_max = 60ms;
constexpr Duration moment_max = 500us;
constexpr Duration hold_max = 4s;
constexpr Duration disk_trouble_max = 2s;

}  // namespace

void JobScenario::disturb() {
  if (coincidences_.is_planned()) return coincidences_.stage();
  if (random_.below(4) == 0) break_host(1);
  keep_going();
  if (miscomputing_) wait_for_verdict();
  if (script_ && script_->first_step_delay() > 0s) sleep_for(script_->first_step_delay());
  if (config_.cluster.replicas > 2 && coincidences_.strikes_donor()) strike_donor();
  const auto strikes = static_cast<int>(random_.below(strikes_max + 1));
  while (strikes_ < strikes && !end_) {
    sleep_for(sim::draw(random_, strike_interval));
    if (slow_.fabric) coincidences_.wait_for_fabric();
    if (random_.below(2) == 0) keep_going();
    // Most of the time goes into passes; what is said between workers comes after them.
    if (random_.below(2) == 0) wait_until_after(passes_, 1, reduction_max);
    // Now and then several at once.
    do {
      const bool is_aimed = script_ && random_.below(3) == 0;
      is_aimed ? strike_in_script() : strike();
      ++strikes_;
      struck_ = now();
    } while (strikes_ < strikes && random_.below(4) == 0);
  }
}

void JobScenario::wait_until_after(const int& passes, int more, Duration then_max) {
  {
    Mutex mutex;
    std::unique_lock lock(mutex);
    const int wanted = passes + more;
    passed_.wait_for(lock, strike_interval, [&] { return passes >= wanted; });
  }
  sleep_for(sim::draw(random_, then_max));
}

void JobScenario::strike() {
  const std::uint64_t kind = random_.below(hosts_ == 0 ? 13 : 25);
  if (kind < 6) {
    strike_process();
  } else if (kind < 8) {
    strike_disk();
  } else if (kind == 8) {
    signal_run();
  } else if (kind < 11) {
    strike_in_a_row();
  } else if (kind == 11) {
    tell("all workers are killed");
    kill_workers();
  } else if (kind == 12) {
    strike_while_one_joins();
  } else if (kind < 19) {
    strike_host();
  } else {
    break_host(1 + static_cast<int>(random_.below(agents_.size() - 1)));
  }
  cluster_->wake_kernel();
}

void JobScenario::strike_process() {
  const std::vector<int> living = cluster_->living();
  if (living.empty()) return;
  const int victim = living.at(random_.below(living.size()));
  if (std::find(agents_.begin(), agents_.end(), victim) != agents_.end()) return;
  constexpr std::array signals{SIGKILL, SIGKILL, SIGSEGV, SIGSTOP, SIGCONT};
  const std::uint64_t kind = random_.below(signals.size() + 2);
  if (kind >= signals.size()) {
    const bool hangs = kind == signals.size();
    tell(fmt::format("process {} {}", victim, hangs ? "hangs" : "is slow"));
    (hangs ? hanging_ : slow_.workers).insert(victim);
    expected_.all_work = expected_.all_are_heard = false;
    expected_.failures.reset();
    return;
  }
  const int signal = signals.at(kind);
  tell(fmt::format("process {} gets signal {}", victim, signal));
  if (signal == SIGSTOP) {
    expected_.all_work = expected_.all_are_heard = false;
    expected_.failures.reset();
  }
  const bool ends = signal == SIGKILL || signal == SIGSEGV;
  if (victim == controller_) {
    // Workers have trained on meanwhile, and what they told it is lost.
    if (ends && (controller_stands_still_ || now() < reports_are_late_until_))
      expected_.records = false;
    // It reads what has piled up before any time passes, but not before the next strike of a row.
    if (std::exchange(controller_stands_still_, signal == SIGSTOP))
      reports_are_late_until_ = std::max(reports_are_late_until_, now() + 1ns);
  }
  // One that has not begun may be anything.
  const bool is_worker = workers_.contains(victim);
  if (!is_worker && victim != controller_ && !lighthouses_.contains(victim))
    expected_.failures.reset();
  if (ends && is_worker && expected_.failures)
    expected_.failures->push_back(fmt::format("SIG{}", ::sigabbrev_np(signal)));
  cluster_->signal(victim, signal);
}

int JobScenario::choose(const std::set<int>& processes) {
  std::vector<int> living = cluster_->living();
  std::erase_if(living, [&](int process) { return !processes.contains(process); });
  return living.empty() ? 0 : living.at(random_.below(living.size()));
}

// The lighthouse dies while it decides about a death, and then one of those that it has decided on.
void JobScenario::strike_in_a_row() {
  expected_.failures.reset();
  for (const auto* const processes : {&workers_, &lighthouses_, &workers_}) {
    const int victim = choose(*processes);
    tell(fmt::format("process {} is killed", victim));
    cluster_->signal(victim, SIGKILL);
    sleep_for(sim::draw(random_, row_interval));
  }
}

void JobScenario::kill_workers() {
  expected_.failures.reset();
  while (const int victim = choose(workers_))
    cluster_->signal(victim, SIGKILL);
}

// All who have the newest state die, while there is one that has an older one.
void JobScenario::strike_while_one_joins() {
  const std::set<int> before = workers_;
  cluster_->signal(choose(workers_), SIGKILL);
  tell("a worker is killed, and the others when the new one joins");
  wait_until_after(trials_, trials_of_start * config_.cluster.shards, joining_max);
  const std::set<int> joining = std::exchange(workers_, before);
  kill_workers();
  workers_.insert(joining.begin(), joining.end());
}

// A worker is killed, and then one of those from which its replacement copies the state.
void JobScenario::strike_donor() {
  const int ranks = config_.cluster.replicas * config_.cluster.shards;
  for (const Instant limit = now() + hold_max; passes_ - trials_ < ranks && now() < limit;)
    sleep_for(row_interval);
  expected_.failures.reset();
  const std::set<int> before = workers_;
  tell("a worker is killed, and another one while the new one follows");
  cluster_->signal(choose(before), SIGKILL);
  wait_until_after(trials_, trials_of_start * config_.cluster.shards, following_max);
  cluster_->signal(choose(before), SIGKILL);
  cluster_->wake_kernel();
  ++strikes_;
  struck_ = now();
}

// A script's moments are too short for a strike at a random time to hit them.
void JobScenario::strike_in_script() {
  expected_.failures.reset();
  const auto kill = [this](int victim) {
    tell(fmt::format("process {} is killed", victim));
    cluster_->signal(victim, SIGKILL);
    cluster_->wake_kernel();
  };
  if (random_.below(2) == 0) kill(choose(workers_));  // so that there is a learner
  const ScriptedJob::Visits& visits = script_->draw_moment();
  const Duration then_max = random_.below(2) == 0 ? moment_max : Duration();
  wait_until_after(visits.count, 1 + static_cast<int>(random_.below(2)), then_max);
  kill(random_.below(2) == 0 ? choose({visits.process}) : choose(workers_));
}

void JobScenario::signal_run() {
  const auto living = cluster_->living();
  const bool lives = std::find(living.begin(), living.end(), controller_) != living.end();
  if (!lives || controller_stands_still_ || !tell_controller_) return;
  constexpr std::array signals{SIGINT, SIGTERM, SIGUSR1};
  const int signal = signals.at(random_.below(signals.size()));
  tell(fmt::format("the run gets signal {}", signal));
  tell_controller_(signal);
}

void JobScenario::strike_host() {
  const auto draw_host = [&] { return static_cast<int>(random_.below(agents_.size())); };
  const int host = draw_host();
  int other = draw_host();
  if (other == host) other = host == 0 ? 1 : 0;
  if (random_.below(5) == 0) {
    tell(fmt::format("host {} is sick", std::max(host, other)));
    sick_hosts_.insert(std::max(host, other));
    may_fail_ |= lacks_replacement({});
    return;
  }
  sim::Network& network = cluster_->network();
  expected_.all_are_heard = false;
  const Instant until = now() + sim::draw(random_, hold_max);
  if (host == 0 || other == 0)
    reports_are_late_until_ = std::max(reports_are_late_until_, until + 1s);
  switch (random_.below(4)) {
    case 0:
      tell(fmt::format("host {} is lost", std::max(host, other)));
      return cluster_->lose_host(std::max(host, other));
    case 1:
      tell(fmt::format("connections between hosts {} and {} are cut", host, other));
      return network.cut(host, other);
    case 2:
      tell(fmt::format("nothing passes from host {} to {}", host, other));
      return network.hold_one_way(host, other, until);
    default:
      tell(fmt::format("nothing passes between hosts {} and {}", host, other));
      return network.hold(host, other, until);
  }
}

void JobScenario::break_host(int host) {
  if (std::ssize(broken_hosts_) >= spares_ || miscomputing_) return;
  tell(fmt::format("host {} breaks for good", host));
  broken_hosts_.emplace(host, random_.below(2) == 0);
  may_fail_ |= lacks_replacement({});
}

// A replica that spans hosts cannot do without the broken one, and needs a spare that is neither
// sick nor drained.
bool JobScenario::lacks_replacement(const std::vector<std::string>& drained) const {
  return !broken_hosts_.empty() && config_.cluster.replicas == 1 &&
         count_unusable(sick_hosts_, broken_hosts_, drained) > spares_;
}

void JobScenario::strike_disk() {
  const Instant until = now() + sim::draw(random_, disk_trouble_max);
  switch (random_.below(3)) {
    case 0:
      tell("the disk is full");
      disk_.full_until = until;
      may_fail_ = true;
      break;
    case 1:
      tell("the disk is slow");
      expected_.all_work = expected_.all_are_heard = false;
      disk_.slow_until = until;
      break;
    default:
      damage_checkpoint();
  }
}

// Once, and not the only one, which it may be after a rollback.
void JobScenario::damage_checkpoint() {
  checkpoint::SystemDisk disk;
  const auto entries = checkpoint::Store(job::checkpoint_dir(config_), disk).list();
  if (disk_.has_damage || miscomputing_ || !entries || entries->size() < 2) return;
  const std::filesystem::path file = disk_.damage(entries->front().path);
  tell(fmt::format("'{}' of the newest checkpoint is damaged", file.filename().string()));
  // Else it is seldom read.
  if (random_.below(2) == 0) kill_workers();
}

void JobScenario::heal() {
  disk_.full_until = disk_.slow_until = {};
  sick_hosts_.clear();
  for (const int process : cluster_->living())
    cluster_->signal(process, SIGCONT);
  controller_stands_still_ = false;
}

}  // namespace teson::simulation

#include "tests/simulation/coincidences.h"

#include <algorithm>
#include <chrono>
#include <iterator>
#include <set>
#include <vector>

#include <fmt/format.h>
#include <signal.h>

#include "teson/base/thread.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/quorum/rules.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {
namespace {

constexpr Duration look_interval = std::chrono::milliseconds(5);
constexpr Duration interval_max = std::chrono::milliseconds(400);
constexpr Duration wait_max = std::chrono::minutes(1);

template <class Predicate>
void wait_until(Predicate is_done) {
  const Instant limit = now() + wait_max;
  while (!is_done() && now() < limit)
    sleep_for(look_interval);
}

}  // namespace

bool Coincidences::strikes_donor() const {
  return CounterRandom({seed_, 7}).below(3) == 0;
}

void Coincidences::plan(bool is_scripted) {
  if (job_.is_large_ || job_.hosts_ > 0 || job_.resizing_ != JobScenario::Resizes::none) return;
  // The seeds that are pinned for other faults have other remainders.
  if (seed_ % 23 == 18) kind_ = seed_ % 2 == 0 ? Kind::late_survivor : Kind::two_followers;
  if (seed_ % 23 == 15 && is_scripted) kind_ = Kind::late_loader;
  if (!is_planned()) return;
  job_.config_.cluster.replicas = 4;
  job_.config_.cluster.audit_cost = 0;
  job_.config_.checkpoint.every = kind_ == Kind::late_loader ? 1 : 0;
}

void Coincidences::delay_latecomer() const {
  if (kind_ != Kind::late_survivor && kind_ != Kind::late_loader) return;
  const int self = job_.scheduler_.process().number;
  wait_until([&] { return !holds_latecomer_ || self != *job_.workers_.begin(); });
}

// A strike during training makes the survivors connect again, which the next one can then hit.
void Coincidences::wait_for_fabric() const {
  if (job_.random_.below(2) == 0)
    return sleep_for(sim::draw(job_.random_, job_.slow_.fabric->call_max()));
  const int passes = job_.passes_ - job_.trials_;
  wait_until([&] { return job_.end_ || job_.passes_ - job_.trials_ > passes; });
}

void Coincidences::stage() {
  job_.keep_going();
  if (kind_ == Kind::late_survivor) {
    kill_members_as_latecomer_joins();
  } else if (kind_ == Kind::late_loader) {
    let_latecomer_load_running_step();
  } else {
    kill_replicas_while_others_follow();
  }
  ++job_.strikes_;
  job_.struck_ = now();
}

// The latecomer has the initial weights. It must begin a new history, and not continue theirs.
void Coincidences::kill_members_as_latecomer_joins() {
  wait_until([&] { return job_.passes_ - job_.trials_ > 3 * job_.config_.batch.lanes; });
  // A script's passes may all belong to its first step, or to the rounds before that.
  const job::RunPaths paths{job_.config_.run.dir};
  wait_until([&] {
    const auto steps = job::read_step_records(paths.metrics());
    return steps && !steps->empty();
  });
  job_.tell("all members freeze, and are killed when a late worker has joined");
  const std::set<int> members(std::next(job_.workers_.begin(), job_.config_.cluster.shards),
                              job_.workers_.end());
  for (const int member : members)
    job_.cluster_->signal(member, SIGSTOP);
  holds_latecomer_ = false;
  sleep_for(sim::draw(job_.random_, 3 * quorum::Bounds().coalesce()));
  for (const int member : members)
    job_.cluster_->signal(member, SIGKILL);
  job_.cluster_->wake_kernel();
  job_.expected_.failures.reset();
  job_.expected_.loses_steps = !job_.end_;  // A script with few items may have ended first.
}

// The latecomer loads a checkpoint of the step that the others are at. It has missed the rounds
// between that step and its boundary, so it must be a learner all the same.
void Coincidences::let_latecomer_load_running_step() {
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(job::checkpoint_dir(job_.config_), disk);
  wait_until([&] {
    const auto checkpoints = store.list();
    return checkpoints && !checkpoints->empty();
  });
  job_.tell("the members slow down, and a late worker loads their checkpoint");
  job_.expected_.all_work = false;
  job_.slow_.workers = {std::next(job_.workers_.begin(), job_.config_.cluster.shards),
                        job_.workers_.end()};
  sleep_for(sim::draw(job_.random_, interval_max));
  holds_latecomer_ = false;
  const int entries = job_.script_->entries();
  wait_until([&] { return job_.end_ || job_.script_->entries() > entries; });
  job_.slow_.workers.clear();
}

// The third death begins an epoch in which one follower has a snapshot, and the other needs one.
void Coincidences::kill_replicas_while_others_follow() {
  wait_until([&] { return job_.passes_ - job_.trials_ > job_.config_.batch.lanes; });
  job_.expected_.all_work = job_.expected_.all_are_heard = false;
  // A follower that fails is just replaced, so only the list of failures shows it.
  job_.expected_.failures = {{"SIGKILL", "SIGKILL", "SIGKILL"}};
  job_.slow_.workers = job_.workers_;
  const std::vector<int> workers(job_.workers_.begin(), job_.workers_.end());
  const auto shards = static_cast<std::size_t>(job_.config_.cluster.shards);
  // The leader is spared, since a follower that outlives it has to start again. If a script's first
  // replica was late, another one leads.
  const auto leader = std::ranges::find_if(workers, [&](int worker) {
    return job_.script_ &&
           job_.script_->first_leaders().contains(static_cast<std::uint64_t>(worker));
  });
  const auto survivor =
      leader == workers.end() ? 0 : static_cast<std::size_t>(leader - workers.begin()) / shards;
  for (std::size_t offset = 3; offset > 0; --offset) {
    const int victim = workers.at((survivor + offset) % 4 * shards);
    job_.tell(fmt::format("process {} is killed", victim));
    job_.cluster_->signal(victim, SIGKILL);
    job_.cluster_->wake_kernel();
    if (job_.script_) wait_until([&] { return job_.script_->entries() > 0; });
    sleep_for(sim::draw(job_.random_, interval_max));
  }
  job_.slow_.workers.clear();
}

}  // namespace teson::simulation

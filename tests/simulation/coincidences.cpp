// Sequences of failures that random strikes would need thousands of seeds to find.
#include <chrono>
#include <iterator>
#include <set>
#include <vector>

#include <fmt/format.h>
#include <signal.h>

#include "teson/base/thread.h"
#include "teson/quorum/rules.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {
namespace {

constexpr Duration look_interval = std::chrono::milliseconds(5);
constexpr Duration kill_interval_max = std::chrono::milliseconds(400);
constexpr Duration wait_max = std::chrono::minutes(1);

template <class Predicate>
void wait_until(Predicate is_done) {
  const Instant limit = now() + wait_max;
  while (!is_done() && now() < limit)
    sleep_for(look_interval);
}

}  // namespace

JobScenario::Coincidence JobScenario::plan_coincidence(std::uint64_t seed) {
  // The seeds that are pinned for other faults have other remainders.
  if (seed % 23 != 18 || is_large_ || hosts_ > 0 || resizing_ != Resizes::none)
    return Coincidence::none;
  config_.cluster.replicas = 4;
  config_.cluster.audit_cost = 0;
  config_.checkpoint.every = 0;
  return seed % 2 == 0 ? Coincidence::late_survivor : Coincidence::two_followers;
}

void JobScenario::delay_latecomer() const {
  if (coincidence_ != Coincidence::late_survivor) return;
  const int self = scheduler_.process().number;
  wait_until([&] { return !holds_latecomer_ || self != *workers_.begin(); });
}

void JobScenario::stage_coincidence() {
  keep_going();
  if (coincidence_ == Coincidence::late_survivor) {
    kill_members_as_latecomer_joins();
  } else {
    kill_replicas_while_others_follow();
  }
  ++strikes_;
  struck_ = now();
}

// The latecomer has the initial weights. It must begin a new history, and not continue theirs.
void JobScenario::kill_members_as_latecomer_joins() {
  wait_until([&] { return passes_ - trials_ > 3 * config_.batch.lanes; });
  tell("all members freeze, and are killed when a late worker has joined");
  const std::set<int> members(std::next(workers_.begin(), config_.cluster.shards), workers_.end());
  for (const int member : members)
    cluster_->signal(member, SIGSTOP);
  holds_latecomer_ = false;
  sleep_for(sim::draw(random_, 3 * quorum::Bounds().coalesce()));
  for (const int member : members)
    cluster_->signal(member, SIGKILL);
  cluster_->wake_kernel();
  expected_.failures.reset();
  expected_.loses_steps = true;
}

// The third death begins an epoch in which one follower has a snapshot, and the other needs one.
void JobScenario::kill_replicas_while_others_follow() {
  wait_until([&] { return passes_ - trials_ > config_.batch.lanes; });
  expected_.all_work = expected_.all_are_heard = false;
  // A follower that fails is just replaced, so only the list of failures shows it.
  expected_.failures = {{"SIGKILL", "SIGKILL", "SIGKILL"}};
  slow_.workers = workers_;
  const std::vector<int> workers(workers_.begin(), workers_.end());
  const auto shards = static_cast<std::size_t>(config_.cluster.shards);
  for (std::size_t replica = 3; replica > 0; --replica) {
    const int victim = workers.at(replica * shards);
    tell(fmt::format("process {} is killed", victim));
    cluster_->signal(victim, SIGKILL);
    cluster_->wake_kernel();
    if (script_) wait_until([&] { return script_->entries() > 0; });
    sleep_for(sim::draw(random_, kill_interval_max));
  }
  slow_.workers.clear();
}

}  // namespace teson::simulation

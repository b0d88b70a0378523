// Audits in a simulated run, and a host that keeps miscomputing.
#include <algorithm>
#include <array>
#include <chrono>
#include <filesystem>
#include <iterator>
#include <set>
#include <vector>

#include <fmt/format.h>

#include "teson/controller/storage/resume.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {

void JobScenario::plan_audits(std::uint64_t seed) {
  CounterRandom random({seed, 9});  // its own stream, which gives the pinned seeds no audits
  constexpr std::array costs{0.005, 0.1, 0.15, 1.0};
  config_.cluster.audit_cost = random.below(3) == 0 ? costs.at(random.below(costs.size())) : 0;
  // Of two hosts without a spare, nothing tells which is faulty. A drain may hide it.
  const bool can_recover =
      resizing_ == Resizes::none && config_.cluster.replicas > 1 && (hosts_ != 2 || spares_ > 0);
  if (config_.cluster.audit_cost == 0 || !can_recover || random.below(6) == 0) return;
  // The trial at start-up, which is a pass of step 0, would keep the host out.
  const auto steps = static_cast<std::uint64_t>(config_.train.steps);
  miscomputing_ = {.from_step = 1 + random.below(steps - 1), .passes_left = random.below(8)};
  expected_.audits_pass = false;
  expected_.failures.reset();
}

bool JobScenario::miscomputes(std::uint64_t steps) {
  // A later session may use the host again, and lose it before an audit.
  if (!miscomputing_ || steps < miscomputing_->from_step || sessions_ > 1) return false;
  const sim::Process& self = scheduler_.process();
  const int own = hosts_ == 0 ? self.number : self.host;
  if (!miscomputing_->victim && miscomputing_->passes_left-- == 0) {
    tell(fmt::format("{} {} miscomputes from now on", hosts_ == 0 ? "process" : "host", own));
    miscomputing_->victim = own;
  }
  return miscomputing_->victim == own;
}

void JobScenario::wait_for_verdict() {
  const job::RunPaths paths{config_.run.dir};
  const auto is_decided = [&] {
    if (!miscomputing_->victim) return false;
    if (hosts_ > 0) return std::filesystem::exists(paths.dir / "bad_hosts.tsv");
    const std::vector<int> living = cluster_->living();
    return std::ranges::find(living, *miscomputing_->victim) == living.end();
  };
  while (!end_ && faults_.empty() && !is_decided())
    sleep_for(std::chrono::milliseconds(1));
  if (end_) return;

  std::set<std::int64_t> saved{0};
  std::int64_t clean_step = 0;
  for (const job::EventRecord& event :
       job::read_event_records(paths.events()).value_or(std::vector<job::EventRecord>())) {
    if (event.kind == job::EventKind::checkpoint) saved.insert(event.step.value_or(0));
    if (event.kind != job::EventKind::audit) continue;
    if (event.cause == "clean") {
      clean_step = event.step.value_or(0);
    } else {
      saved.erase(saved.upper_bound(clean_step), saved.end());
    }
  }
  const std::int64_t needed = *std::prev(saved.upper_bound(clean_step));
  if (needed > 0 && !controller::has_checkpoint(config_, needed))
    fault(fmt::format("the checkpoint of step {}, which the rollback needs, is gone", needed));
}

}  // namespace teson::simulation

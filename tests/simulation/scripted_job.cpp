#include "tests/simulation/scripted_job.h"

#include <algorithm>
#include <cstddef>
#include <limits>
#include <span>
#include <string>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/contains.h"
#include "teson/base/thread.h"
#include "teson/controller/storage/resume.h"
#include "teson/job/serves_calls.h"
#include "teson/quorum/rules.h"
#include "teson/sim/draw.h"

namespace teson::simulation {
namespace {

/// Longer than a script may keep the others waiting.
constexpr Duration script_pause = std::chrono::seconds(70);
/// A late worker comes while the others are in their first steps.
constexpr Duration lateness_max = std::chrono::milliseconds(200);
constexpr std::uint64_t entry_items_max = 24;

[[noreturn]] void spin(Duration& cpu_time) {
  for (constexpr std::chrono::seconds slice(1);; cpu_time += slice)
    sleep_for(slice);
}

}  // namespace

ScriptedJob::ScriptedJob(CounterRandom& random, job::Config& config, int hosts, Workload workload,
                         bool is_brief)
    : random_(random), steps_(config.train.steps) {
  const int lanes = 4 + static_cast<int>(random.below(5));
  calls_ = draw_script(random, steps_, lanes);
  has_late_workers_ = random.below(6) == 0;
  if (!is_brief && random.below(8) == 0) {
    const auto place = 1 + static_cast<std::ptrdiff_t>(random.below(calls_.size()));
    calls_.insert(calls_.begin() + place, {ScriptCall::Kind::pause});
  }
  if (workload == Workload::replicated_actor) front_.emplace(random, calls_);
  std::int64_t limit = job::steps_unknown;
  if (!is_brief && random.below(6) == 0)
    limit = 1 + static_cast<std::int64_t>(random.below(static_cast<std::uint64_t>(steps_)));
  const int shards = calls_.front().items.front() % 3 == 0 ? 2 : 1;
  const std::string text = fmt::format(
      "run.name = \"job\"\nrun.dir = \"{}\"\nscript.command = [\"small.py\"]\n"
      "model.python = \"{}\"\nbatch.lanes = {}\ntrain.steps = {}\ncheckpoint.every = {}\n"
      "cluster.replicas = {}\ncluster.shards = {}\ncluster.audit_cost = {:f}\n",
      config.run.dir, config.model.python, shards == 1 ? lanes : 4 * lanes, limit,
      config.checkpoint.every, std::max(config.cluster.replicas, hosts), shards,
      config.cluster.audit_cost);
  const auto parsed = job::parse_config(text, "the simulated script");
  TESON_CHECK(parsed.has_value(), parsed ? "" : parsed.error().message);
  config = *parsed;
  if (front_) config.script.options.emplace_back(job::serves_calls_option);
}

void ScriptedJob::draw_flaw(std::uint64_t seed, job::Config& config) {
  if (front_) return;  // A replacement that joins an idle actor has no gradient to reproduce.
  CounterRandom random({seed, 13});
  if (random.below(4) == 0) {
    lost_ = static_cast<LostState>(1 + random.below(3));
    config.cluster.audit_cost = job::ClusterSection().audit_cost;
  } else if (random.below(16) == 0 && config.cluster.replicas > 1 && !has_late_workers_ &&
             config.train.steps == job::steps_unknown) {
    items_until_spin_ = random.below(static_cast<std::uint64_t>(steps_));
  } else if (random.below(6) == 0) {
    const std::size_t call = 1 + random.below(calls_.size() - 1);
    bug_ = Bug{call, !calls_[call].items.empty() && random.below(2) == 0};
  }
}

bool ScriptedJob::fix_bug(const job::Config& config, const std::string& reason) {
  if (!bug_ || bug_->is_fixed || !contains(reason, "the same exception twice")) return false;
  bug_->is_fixed = true;
  std::int64_t steps = 0, last_good = 0;
  for (const ScriptCall& call : std::span(calls_).first(bug_->call)) {
    if (call.kind == ScriptCall::Kind::step) ++steps;
    if (call.kind == ScriptCall::Kind::boundary) last_good = steps;
  }
  const std::int64_t saved = controller::newest_checkpoint_step(config);
  TESON_CHECK(saved == last_good, "the last good step is not saved", saved, last_good);
  return true;
}

Duration ScriptedJob::first_step_delay() const {
  return has_late_workers_ ? quorum::Bounds().forming_grace() : Duration();
}

void ScriptedJob::delay_start() const {
  if (has_late_workers_ && random_.below(3) == 0)
    sleep_for(first_step_delay() + sim::draw(random_, lateness_max));
}

void ScriptedJob::run(worker::ScriptRank& rank, const Worker& worker) {
  ScriptHost host;
  host.process = static_cast<std::uint64_t>(worker.process);
  host.work = [&](const ScriptCall& call, const train::Item& item) {
    if (spins() && (*items_until_spin_)-- == 0) spin(worker.cpu_time);
    worker.work(item.index);
    if (&call == &calls_.front()) first_leaders_.insert(host.process);
    if (call.kind == ScriptCall::Kind::step && !item.is_audit && !rank.rounds().stopped())
      ++step_items_;
  };
  host.miscomputes = worker.miscomputes;
  host.lost = lost_;
  host.raises = [this](std::size_t call, bool is_in_item) {
    return bug_ && !bug_->is_fixed && bug_->call == call && bug_->is_in_item == is_in_item;
  };
  host.fabric = worker.fabric;
  host.front = front_ ? &*front_ : nullptr;
  host.finished_blocks = &finished_blocks_;
  host.pause = [this] { pause(); };
  host.reached = [&](ScriptHost::Moment moment) {
    Visits& visits = visits_.at(static_cast<std::size_t>(moment));
    visits = {visits.count + 1, worker.process};
    worker.on_moment();
    // On its way to its place, a script may have much to read. The others go on meanwhile.
    if (moment != ScriptHost::Moment::entry || random_.below(2) == 0) return;
    for (std::uint64_t items = random_.below(entry_items_max); items > 0; --items)
      worker.work(std::numeric_limits<std::size_t>::max());  // it belongs to no slow lane
  };
  run_script(rank, calls_, host);
}

// All wait for the same thing, as for a download, and do not notice it at quite the same time.
void ScriptedJob::pause() {
  if (!pause_end_) pause_end_ = now() + script_pause;
  const bool is_late = *pause_end_ - now() < script_pause / 2;
  has_latecomer_ |= is_late;
  if (now() < *pause_end_) sleep_for(*pause_end_ - now() + sim::draw(random_, lateness_max));
  if (!is_late) ++paused_throughout_;
}

std::int64_t ScriptedJob::items_repeated() const {
  std::int64_t items = step_items_;
  for (const ScriptCall& call : calls_)
    items -= call.kind == ScriptCall::Kind::step ? std::ssize(call.items) : 0;
  return items;
}

}  // namespace teson::simulation

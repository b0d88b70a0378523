#include "teson/job/sample_ledger.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include <fmt/format.h>

namespace teson::job {
namespace {

constexpr std::size_t problems_max = 10;

void report(LedgerCheck& check, std::string text) {
  if (check.problems.size() < problems_max) check.problems.push_back(std::move(text));
}

void check_line(const LedgerLine& line, const LedgerPlan& plan, LedgerCheck& check) {
  if (line.step < 1) report(check, fmt::format("step {} does not exist", line.step));
  if (plan.lanes == 0 || line.step <= plan.inherited_steps) return;
  check.samples_planned = plan.lanes * plan.samples_per_lane;
  std::vector<int> seen(static_cast<std::size_t>(plan.lanes), 0);
  std::vector<std::int64_t> used(static_cast<std::size_t>(plan.lanes), 0);
  for (const LaneEntry& entry : line.lanes) {
    if (entry.lane < 0 || entry.lane >= plan.lanes) {
      report(check, fmt::format("step {}: lane {} does not exist; expected 0 to {}", line.step,
                                entry.lane, plan.lanes - 1));
      continue;
    }
    if (seen[static_cast<std::size_t>(entry.lane)]++ > 0) continue;
    if (entry.samples != plan.samples_per_lane) {
      report(check, fmt::format("step {} lane {}: expected {} samples, found {}", line.step,
                                entry.lane, plan.samples_per_lane, entry.samples));
    }
    if (plan.sample_hash && plan.sample_hash(line.step, entry.lane) != entry.sample_hash) {
      report(check, fmt::format("step {} lane {}: replica {} used other samples than planned",
                                line.step, entry.lane, entry.replica));
      continue;
    }
    used[static_cast<std::size_t>(entry.lane)] = entry.samples;
  }
  for (int lane = 0; lane < plan.lanes; ++lane) {
    const int times = seen[static_cast<std::size_t>(lane)];
    if (times == 1) check.samples_used += used[static_cast<std::size_t>(lane)];
    if (times != 1) {
      report(check,
             fmt::format("step {} lane {}: expected once, found {} times", line.step, lane, times));
    }
  }
}

}  // namespace

void set_step(StepRanges& ranges, std::int64_t step, bool is_member) {
  if (auto at = ranges.upper_bound(step); at != ranges.begin() && (--at)->second >= step) {
    if (is_member) return;
    const std::int64_t last = std::exchange(at->second, step - 1);
    if (at->first == step) ranges.erase(at);
    if (last > step) ranges.emplace(step + 1, last);
  } else if (is_member) {
    at = ranges.emplace(step, step).first;
    if (const auto next = std::next(at); next != ranges.end() && next->first - 1 == step)
      at->second = ranges.extract(next).mapped();
    if (at == ranges.begin() || std::prev(at)->second != step - 1) return;
    std::prev(at)->second = at->second;
    ranges.erase(at);
  }
}

std::int64_t count_steps(const StepRanges& ranges, std::int64_t last) {
  std::int64_t count = 0;
  for (const auto& [from, to] : ranges)
    count += std::max<std::int64_t>(0, std::min(to, last) - std::max<std::int64_t>(from - 1, 0));
  return count;
}

void LedgerTally::add(const LedgerLine& line, const LedgerPlan& plan) {
  LedgerCheck found;
  check_line(line, plan, found);
  if (line.step > 0) set_step(present, line.step, true);
  irregular.erase(line.step);
  if (found.complete()) return;
  // An elastic run may have any number of these.
  if (irregular.size() > problems_max) found.problems.resize(1);
  irregular.emplace(line.step, std::move(found));
}

LedgerCheck LedgerTally::check(const LedgerPlan& plan) const {
  const std::int64_t samples_per_step = plan.lanes * plan.samples_per_lane;
  const std::int64_t steps = count_steps(present, plan.steps);
  LedgerCheck check{
      plan.steps * samples_per_step, steps * samples_per_step, plan.steps - steps, {}};
  std::int64_t done = 0;
  const auto report_missing = [&](std::int64_t last) {
    if (done < last)
      report(check,
             fmt::format("steps {} to {}: expected in the ledger, not found", done + 1, last));
  };
  for (const auto& [first, last] : present) {
    report_missing(std::min(first - 1, plan.steps));
    done = std::min(last, plan.steps);
  }
  report_missing(plan.steps);
  for (const auto& [step, found] : irregular) {
    if (step > plan.steps) break;
    check.samples_used -= found.samples_planned - found.samples_used;
    for (const std::string& problem : found.problems)
      report(check, problem);
  }
  return check;
}

}  // namespace teson::job

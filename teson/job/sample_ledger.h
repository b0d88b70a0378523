#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/records.h"

namespace teson::job {

/// What the committed history should hold: steps 1 … steps, lanes 0 … lanes-1.
struct LedgerPlan {
  std::int64_t steps = 0;
  int lanes = 0;  ///< 0: each step has its own, as in a script; no samples are counted
  std::int64_t samples_per_lane = 0;
  /// The planned hash of a lane's samples; may be empty: hashes are then not compared.
  std::function<std::uint64_t(std::int64_t step, int lane)> sample_hash = {};
  std::int64_t inherited_steps = 0;  ///< of a branch; its origin may have had another batch
};

struct LedgerCheck {
  std::int64_t samples_planned = 0;
  std::int64_t samples_used = 0;      ///< of lanes that occur exactly once
  std::int64_t steps_missing = 0;     ///< that have no line
  std::vector<std::string> problems;  ///< the first 10, each naming step and lane
  bool complete() const { return problems.empty() && samples_planned == samples_used; }
};

/// A set of steps, as the first and last of each stretch.
using StepRanges = std::map<std::int64_t, std::int64_t>;
void set_step(StepRanges& ranges, std::int64_t step, bool is_member);
/// How many of them are from 1 to `last`.
std::int64_t count_steps(const StepRanges& ranges, std::int64_t last);

/// A ledger, in memory that grows only with its irregularities. A step's last line counts.
struct LedgerTally {
  StepRanges present;
  std::map<std::int64_t, LedgerCheck> irregular;  ///< by step

  /// plan.steps does not matter here.
  void add(const LedgerLine& line, const LedgerPlan& plan);
  /// Whether every planned (step, lane) was used exactly once. Steps beyond plan.steps are not
  /// looked at: they were not committed in the history that counts.
  LedgerCheck check(const LedgerPlan& plan) const;
};

}  // namespace teson::job

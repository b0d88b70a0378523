#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "teson/base/clock.h"
#include "teson/job/reports.h"

namespace teson::controller {

/// Puts step reports in the order of their steps. Each replica reports over its own connection, so
/// one that has just joined can overtake those who committed the steps before. Pure.
class StepOrder {
 public:
  /// How long a missing report is waited for. By then its host counts as lost.
  static constexpr Duration wait_max = std::chrono::seconds(10);

  /// A replica has loaded the checkpoint of this step, so a history may begin after it.
  void loaded(std::int64_t step) { beginnings_.insert(step); }
  /// Returns the reports that can be recorded now. `report.committed` is its time of arrival.
  std::vector<job::StepReport> add(const job::StepReport& report);
  /// Returns those that have waited long enough by `now`.
  std::vector<job::StepReport> release(Instant now);
  /// Whether no report of this step or an earlier one is still expected.
  bool has_reached(std::int64_t step) const;

 private:
  std::set<std::int64_t> beginnings_{0};
  std::uint64_t incarnation_ = 0;
  std::optional<std::int64_t> step_;  ///< the newest that was released in that incarnation
  Instant committed_{};               ///< of the last report that was released
  std::multimap<std::int64_t, job::StepReport> held_;  ///< by step
};

}  // namespace teson::controller

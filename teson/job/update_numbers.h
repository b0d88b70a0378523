#pragma once

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/job/records.h"

namespace teson::job {

/// Numbers the steps of a run as its script counts them: without the empty steps that a save or a
/// failure of a replicated actor inserts. Any other run keeps its numbers.
class UpdateNumbers {
 public:
  UpdateNumbers() = default;
  /// `steps` are in order.
  explicit UpdateNumbers(std::span<const StepRecord> steps) {
    for (const StepRecord& record : steps) {
      if (record.is_empty) empty_.push_back(record.step);
    }
  }

  /// The number of the latest update at or before this step of the job.
  std::int64_t at(std::int64_t step) const {
    return step - (std::ranges::upper_bound(empty_, step) - empty_.begin());
  }

  /// Drops the records of empty steps, and gives each other one the number of its update.
  template <typename Record>
  void renumber(std::vector<Record>& records) const {
    std::erase_if(
        records, [&](const Record& each) { return std::ranges::binary_search(empty_, each.step); });
    for (Record& each : records)
      each.step = at(each.step);
  }

  void renumber(std::vector<EventRecord>& events) const {
    for (EventRecord& each : events) {
      if (each.step) each.step = at(*each.step);
    }
  }

 private:
  std::vector<std::int64_t> empty_;
};

}  // namespace teson::job

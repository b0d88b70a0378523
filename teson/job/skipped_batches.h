#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "teson/base/error.h"

namespace teson::job {

/// data.skip_batches: maps steps to the global batches that they train on. Both count from 1.
class SkippedBatches {
 public:
  /// Each entry is "N" or "FIRST-LAST", inclusive. `invalid` unless they ascend without overlap.
  static Result<SkippedBatches> parse(const std::vector<std::string>& entries);

  std::int64_t batch_of(std::int64_t step) const;
  /// Whether steps 1 to `step` get the same batches from both.
  bool agrees_until(std::int64_t step, const SkippedBatches& other) const;

 private:
  struct Gap {
    std::int64_t step = 0;     ///< the first one after the gap
    std::int64_t skipped = 0;  ///< batches in this gap and in all before it
  };
  std::vector<Gap> gaps_;
};

}  // namespace teson::job

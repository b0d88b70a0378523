#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/controller/replay/recorded_run.h"

namespace teson::controller {

struct Comparison {
  /// The steps that both runs have records of, and how many of them have both gradient digests.
  std::int64_t steps = 0, digests = 0;
  std::optional<std::int64_t> differs_at;  ///< the first such step
  /// Indented lines for a terminal: the causes, and then the figures that differ.
  std::string details;
};

/// Finds the first step at which two runs differ, from their records. It reads that step's tokens
/// from their prepared corpora, if they still have them.
Result<Comparison> compare_runs(const RecordedRun& left, const RecordedRun& right);

}  // namespace teson::controller

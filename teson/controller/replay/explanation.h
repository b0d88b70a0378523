#pragma once

#include <string>

#include "teson/base/error.h"
#include "teson/controller/replay/recorded_run.h"

namespace teson::controller {

/// What `teson replay` prints of a step: docs/guides/replay.md.
struct Explanation {
  std::string json;
  std::string text;        ///< the same for a terminal
  std::string difference;  ///< why the replay does not have the run's bits; empty if it has
};

/// Of the last step of a replay, from its records and its workers' findings.
Result<Explanation> explain_replay(const RecordedRun& run, const RecordedRun& replay);

/// The command that rewinds a run to a checkpoint, or with 0 to its start, and skips a batch.
std::string skipping_command(const RecordedRun& run, std::int64_t checkpoint, std::int64_t batch);

}  // namespace teson::controller

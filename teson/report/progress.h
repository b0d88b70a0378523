#pragma once

// How far a run has come, from its events and the last line of its metrics. It may be running.

#include "teson/job/run_folder.h"
#include "teson/report/timeline.h"

namespace teson::report {

struct NewestStep {
  job::StepRecord record;
  std::int64_t seconds = 0;  ///< when it was written, since 1970
};
std::optional<NewestStep> newest_step(const job::RunPaths& paths);

/// When a replicated actor was last recorded between two calls, in seconds since 1970.
std::optional<std::int64_t> newest_service(const std::vector<job::EventRecord>& events);

/// That of a live or killed run goes on beyond its last event, up to its newest step.
Timeline timeline_so_far(const job::RunPaths& paths, std::vector<job::EventRecord> events);

/// Lines on the step, the newest checkpoint and the cost of a failure; empty before the first step.
std::string progress_text(const job::RunPaths& paths);

}  // namespace teson::report

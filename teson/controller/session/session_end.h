#pragma once

#include <cstdint>
#include <optional>

#include "teson/base/error.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/hosts/programs.h"
#include "teson/job/config.h"
#include "teson/job/inject.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::controller {

/// A script does not complete at train.steps, as other jobs do: it only stops there.
bool is_at_step_limit(const job::Config& config, std::int64_t step);

/// The summary of a run that has nothing left to do; unset if there is something to do.
std::optional<job::Summary> finished_before(const job::Config& config,
                                            const job::RunFolder& folder);

/// Prints that summary again, with a sample of the model's text.
void tell_finished(const job::Config& config, const job::RunPaths& paths,
                   const job::Summary& summary, const job::FaultPlan& faults);

/// Writes and prints the summary and the report. Returns the command's status, or the run's error.
Result<hosts::ExitStatus> finish_session(const job::Config& config, const job::RunPaths& paths,
                                         RunJournal& journal, const job::RunEnd& end,
                                         bool time_is_over);

}  // namespace teson::controller

#pragma once

#include <filesystem>
#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/job/config.h"

namespace teson::controller {

/// The recorded configuration of the run that this session continues, if that has begun.
std::optional<job::Config> resumed_config(const job::Config& config, bool start_anew);

checkpoint::Store checkpoint_store(const job::Config& config);

/// Whether there is a checkpoint of this step, or of any.
bool has_checkpoint(const job::Config& config, std::optional<std::int64_t> step = std::nullopt);

/// 0 if there is none.
std::int64_t newest_checkpoint_step(const job::Config& config);

/// Refuses checkpoints that another run wrote and still calls its own: two runs of one
/// configuration would go on from each other's. Those of a run that was moved, or removed, are
/// free. Opens one; reads no arrays.
Result<void> refuse_checkpoints_of_another_run(const job::Config& config);

/// Checks the manifest and the files' sizes of a run's newest checkpoint before anything is
/// started; workers verify what they read. Damaged ones are passed over. It is an error if one
/// cannot be read for another reason, or if all are damaged: nothing begins at step 0 beside
/// checkpoints. `aborted` when `stop` was asked for.
Result<void> check_checkpoints(const job::Config& config, RunJournal& journal,
                               const std::stop_token& stop,
                               checkpoint::Verify what = checkpoint::Verify::sizes);

/// Where to go back to after steps that were skipped, as a sentence; empty without a checkpoint.
std::string way_back(const job::Config& config);

/// Renames the checkpoints of later steps, whose state may be wrong though their files are whole,
/// so that nobody tries or removes them.
Result<void> set_aside_after(const job::Config& config, std::int64_t step);

/// Sets a damaged checkpoint aside, unless a worker has, so that nobody tries or removes it.
/// Returns the warning.
std::string pass_over(const checkpoint::Store& store, const checkpoint::Skipped& damaged);

}  // namespace teson::controller

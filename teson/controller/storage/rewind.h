#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

/// The argument of --rewind.
struct Rewind {
  std::optional<std::int64_t> step;  ///< unset: the newest checkpoint
};

/// Takes a run back to one of its checkpoints, so that it resumes there with `config`, which may
/// differ in the amendable keys. Nothing is deleted: records and checkpoints of the abandoned steps
/// go into folders named before-rewind-N.
///
/// It is idempotent. A call that was killed is completed by the next one, and after that the same
/// call does nothing, so that a scheduler may restart the command.
Result<void> rewind_run(const job::Config& config, const Rewind& rewind,
                        const job::RunFolderOptions& options, const std::stop_token& stop);

/// `invalid` unless a run with `config` can go on from the checkpoint of `step`, which was written
/// with `saved`.
Result<void> check_amendments(const job::Config& saved, const job::Config& config,
                              std::int64_t step);
/// Says for the user in what such a run differs. It shows no argument of a script.
std::string describe_amendments(const job::Config& saved, const job::Config& config);
/// Replaces the metrics and the ledger of `to` by those that `from` has up to `step`.
Result<void> copy_records_until(std::int64_t step, const job::RunPaths& from,
                                const job::RunPaths& to);
/// The same for logged/metrics.jsonl, if `from` has it.
Result<void> copy_logged_metrics_until(std::int64_t step, const job::RunPaths& from,
                                       const job::RunPaths& to);
/// Adds the event by which the report marks a rewind to `step`. The run must not be training.
Result<void> record_rewind(const job::RunPaths& paths, std::int64_t step,
                           const std::string& changes);

/// The name of the folders that hold what the rewind of this number, from 1, has abandoned.
std::string rewind_archive(std::size_t number);
/// `config` with the other's value of every key that a rewind may change.
job::Config with_amendments_of(const job::Config& other, job::Config config);

/// `invalid` if a rewind of the run has begun and not ended.
Result<void> refuse_unfinished_rewind(const job::Config& config);

}  // namespace teson::controller

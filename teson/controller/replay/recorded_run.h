#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/job/update_numbers.h"

namespace teson::controller {

/// What a run's folder says of its history. Reading changes nothing, and the run may be live.
struct RecordedRun {
  /// `invalid` unless the folder holds a run with a committed step.
  static Result<RecordedRun> read(const std::filesystem::path& dir);

  /// Null if the step has no record.
  const job::StepRecord* find(std::int64_t step) const;
  /// The configuration that computed a step, before any later --rewind amended it.
  job::Config config_at(std::int64_t step) const;
  /// The execution class that computed a step; empty in older runs.
  std::string hardware_at(std::int64_t step) const;

  job::RunPaths paths;         ///< as the user has named them
  job::Config config;          ///< its run.dir is where the folder is now
  job::UpdateNumbers updates;  ///< which have renumbered `steps` and `events`
  std::vector<job::StepRecord> steps;
  std::vector<job::EventRecord> events;
};

/// The number of a step's global batch: see data.skip_batches.
inline std::int64_t batch_of(const job::StepRecord& record) {
  return record.batch > 0 ? record.batch : record.step;
}

}  // namespace teson::controller

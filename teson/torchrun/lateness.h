#pragma once

#include <filesystem>

#include "teson/job/config.h"

namespace teson::torchrun {

/// Tells a launcher that has missed its job, such as a spare, from one whose job has yet to begin
/// in the folder of an earlier run.
class Lateness {
 public:
  /// `config` is the launcher's own, and outlives this object. `folder`: where the launcher expects
  /// the run when it begins.
  Lateness(const job::Config& config, const std::filesystem::path& folder);

  /// Whether the run in `folder` has completed, and either has ended since the launcher began,
  /// or has the launcher's command and --rdzv-id, and no input that was edited after its end.
  bool has_missed_run(const std::filesystem::path& folder) const;

 private:
  const job::Config& config_;
  const std::filesystem::file_time_type earlier_end_;
};

}  // namespace teson::torchrun

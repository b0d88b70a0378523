#pragma once

#include <filesystem>
#include <string>

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"

namespace teson::controller {

/// A checkpoint that the user has named on a command line.
struct FoundCheckpoint {
  std::filesystem::path run;  ///< absolute; empty if the checkpoint has left its run
  checkpoint::Entry entry;
  job::Config config;  ///< with which it was written
};

/// Takes RUN for a run's newest checkpoint, RUN:STEP, RUN:NAME, or the folder of a checkpoint or of
/// a name. It reads no arrays. `invalid` says which checkpoints there are.
Result<FoundCheckpoint> find_checkpoint(const std::string& text);

/// `invalid` unless a command line can tell `name` from a step.
Result<void> check_checkpoint_name(const std::string& name);
/// RUN/saved/NAME.
std::filesystem::path folder_of_name(const std::filesystem::path& run, const std::string& name);
/// Links the checkpoint into `folder`, whole or not at all, and then removes any other from there.
Result<void> keep_checkpoint(const std::filesystem::path& checkpoint,
                             const std::filesystem::path& folder);

}  // namespace teson::controller

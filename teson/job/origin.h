#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/job/run_folder.h"

namespace teson::job {

/// A *branch* is a run that begins with another run's checkpoint, its *origin*. The branch's file
/// `origin` has a line for each field.
struct Origin {
  std::int64_t step = 0;
  std::filesystem::path run;  ///< absolute; empty if the checkpoint had left its run
  std::string argument;       ///< of --start-from, as an absolute path
};

/// Nothing unless the run is a branch.
std::optional<Origin> read_origin(const RunPaths& paths);
Result<void> write_origin(const RunPaths& paths, const Origin& origin);

}  // namespace teson::job

#pragma once

#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"

namespace teson::hosts {

/// The LD_LIBRARY_PATH with which `teson-worker` finds libtorch, or an empty string if its own
/// RPATH suffices. Only the worker should get it, since torch bundles libraries that would shadow
/// those of ssh or SLURM.
///
/// libtorch has no stable ABI, so a packaged worker has a file `torch_version` beside it. The call
/// fails with `invalid` if torch is missing or has another version. It briefly runs Python if torch
/// is in another site-packages folder than Tesón.
Result<std::string> torch_library_path();

/// The command that runs `teson-worker arguments…` on this machine, with that library path.
Result<std::vector<std::string>> worker_command(const std::vector<std::string>& arguments);
/// Runs that command, and returns its output_of.
Result<std::string> ask_worker(const std::vector<std::string>& arguments,
                               Duration wait_max = std::chrono::minutes(5));

}  // namespace teson::hosts

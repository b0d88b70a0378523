#pragma once

#include <filesystem>
#include <string>

#include "teson/base/error.h"
#include "teson/controller/session/session.h"
#include "teson/job/config.h"

namespace teson::controller {

/// A new one under TMPDIR, by its absolute path. The caller removes it.
Result<std::filesystem::path> make_temporary_folder(const std::string& prefix);

/// Makes a temporary run folder in which one process can train the job eagerly: its config.toml,
/// its tokens, and a link "start" to the checkpoint to start from. The job's own folder is only
/// read. training/debug.py or launch/debug/ trains in the temporary one and removes it. `invalid`
/// unless the model is in Python. It takes the run's signals, so call it before any thread starts.
Result<std::filesystem::path> prepare_debugging(const job::Config& config,
                                                const SessionOptions& options);

/// Replaces this process by the Python that trains in such a folder. Returns only if that fails.
Error exec_debugging(const std::filesystem::path& folder);

}  // namespace teson::controller

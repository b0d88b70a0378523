#pragma once

#include <filesystem>
#include <map>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::hosts {

/// In the run's folder if a host does not share that, or in a pod's /teson.
inline constexpr const char* script_copy_folder = "script_copy";

/// Contents, by their path from the script's folder.
using ScriptFiles = std::map<std::string, std::string>;

/// The job's script, and the Python files that it can import from its folder. Empty unless the
/// script is a file on this host. An error, worded as a warning, if they are too large to send.
Result<ScriptFiles> script_files(const job::Config& config);

}  // namespace teson::hosts

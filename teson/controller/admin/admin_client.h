#pragma once

#include <map>
#include <string>
#include <string_view>

#include "teson/base/clock.h"
#include "teson/base/error.h"

namespace teson::controller {

/// The folder of a Python actor program has this file where a training run has config.toml.
inline constexpr const char* script_file_name = ".teson-script";
/// In this folder, it has a link to the run of each of its replicated actors.
inline constexpr const char* replicated_folder_name = "replicated";

/// The runs of an actor program's replicated actors, by name. Any other run has none.
std::map<std::string, std::string> replicated_runs(const std::string& run);
/// For a command that acts on a training job: `run` itself, or the run of an actor program's only
/// replicated actor. `invalid` if the program has none, or several.
Result<std::string> training_run(const std::string& run);

/// One line of an admin endpoint (docs/formats/admin.md) in answer to another. `run`: the folder of
/// a run, or the address of another program's endpoint (unix:/PATH). `wait`: how long the answer
/// may take. Errors: `invalid`, there is no run there; `disconnected`, it has ended; else what the
/// endpoint said.
Result<std::string> ask_admin(const std::string& run, std::string_view line, Duration wait);

/// Whether the run of a folder goes on. `invalid`: there is no run there.
Result<bool> is_running(const std::string& run);

}  // namespace teson::controller

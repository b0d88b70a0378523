#pragma once

#include <string>

namespace teson::apps {

/// `teson-worker check-exported CONFIG FOLDER`: prints why the exported model in the folder does
/// not compile, or nothing. Returns the exit status.
int run_check_exported(const std::string& config_text, const std::string& folder);

}  // namespace teson::apps

#pragma once

#include <vector>

#include "teson/job/config_keys.h"

namespace teson::job {

/// What a job of `teson launch` must not have: keys that its script would ignore, and secrets.
std::vector<ConfigProblem> check_script_keys(const Config& config);

}  // namespace teson::job

#pragma once

#include <string>
#include <vector>

#include "teson/job/config.h"

namespace teson::controller {

/// What a run should be told of before it begins, though it can begin: a sentence each, with what
/// to do. The folder of checkpoints exists.
std::vector<std::string> preflight_warnings(const job::Config& config);
/// One of them: the keys that are set, but that optimizer.schedule does not use. May be empty.
std::string unused_keys_warning(const job::OptimizerSection& optimizer);

}  // namespace teson::controller

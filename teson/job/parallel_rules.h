#pragma once

#include <string>
#include <vector>

#include "teson/job/config_keys.h"

namespace teson::job {

/// The rules for tensor, context and pipeline parallelism, for a job that meets all others. Of a
/// model.module little is known here: its graph is checked when it is split.
std::vector<ConfigProblem> check_model_parallelism(const Config& config);

/// "cluster.tensor_parallel": the first of the three keys that is not 1, or empty.
std::string model_parallel_key(const ClusterSection& cluster);

}  // namespace teson::job

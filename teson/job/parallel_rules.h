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

/// "2 shards × 8 tensor": the workers of a replica. Without model parallelism, only the number.
std::string replica_text(const ClusterSection& cluster);
/// " stage 1 tensor 0": where a rank of a replica is, on each axis that has several.
std::string rank_text(const ClusterSection& cluster, int rank);

/// The key that asks for Tesón's own handling of experts, and so for the hooks route; or "".
std::string experts_key(const Config& config);
/// What can be said of that key without the model.
std::vector<ConfigProblem> check_experts(const Config& config);

}  // namespace teson::job

#pragma once

#include <cstdint>
#include <vector>

#include "teson/job/config.h"
#include "teson/plan/device.h"
#include "teson/plan/model.h"

namespace teson::plan {

/// What a step's fused experts cost a worker beyond their FLOPs, if the routing is even.
struct ExpertCost {
  double token_bytes = 0;       ///< sent by all-to-all
  double weight_bytes = 0;      ///< of weights and gradients, where experts are sharded further
  double intra_node_bytes = 0;  ///< of both
  double exposed_s = 0;         ///< for all these transfers
  double recomputed_flops = 0;  ///< an owner repeats the forward pass in the backward pass
  double gradient_bytes = 0;    ///< memory traffic: each lane has its own gradient of all experts
};

/// `ranks_per_node` neighbouring workers share a node.
ExpertCost expert_cost(const job::Config& config, const Model& model, const Device& device,
                       int waves, int ranks_per_node);

/// The most bytes that an owner needs for one layer while it computes it. 0 without owners.
std::int64_t expert_working_bytes(const job::Config& config, const Model& model);

/// The values of cluster.expert_parallel that fit the model and the job's shards.
std::vector<int> expert_degrees(const job::Config& config, const Model& model);

}  // namespace teson::plan

#pragma once

#include "teson/job/config.h"
#include "teson/plan/device.h"
#include "teson/plan/model.h"

namespace teson::plan {

/// One worker's part of a model under model parallelism, without buckets: the parameters of the
/// largest stage, and the FLOPs of the slowest.
Model worker_model(const Model& whole, const job::Config& config);

/// What one microbatch makes a worker send along the tensor, context and pipeline axes. None of it
/// overlaps the compute.
struct ActivationTraffic {
  double bytes = 0;
  double intra_node_bytes = 0;  ///< a part of them
  double seconds = 0;
};

/// For a transformer whose layers are split as Megatron's are. `ranks_per_node`: of one replica.
ActivationTraffic activation_traffic(const Model& whole, const job::Config& config,
                                     const Device& device, int ranks_per_node);

}  // namespace teson::plan

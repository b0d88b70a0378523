#pragma once

#include <cstdint>
#include <vector>

#include "teson/job/config.h"
#include "teson/job/model_shape.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// Master weights, gradients and moments are fp32.
inline constexpr std::int64_t master_bytes = 4;
/// The size of an element in train.compute.
std::int64_t compute_bytes(const job::Config& config);
/// The size of the rotary embedding's cosine and sine tables.
std::int64_t rotary_bytes(const job::ModelShape& shape);
/// The host memory of a worker without a model, as measured with libtorch for CPUs.
std::int64_t program_resident_bytes();

/// What a worker has in memory at once, at most, while no replica is missing. Of what the workers
/// of a replica have in common its part. All in bytes.
struct Memory {
  std::int64_t weights = 0;      ///< and the copy in train.compute that passes read
  std::int64_t gradients = 0;    ///< of the running lane, of lanes that are summed, the step's sum
  std::int64_t optimizer = 0;    ///< both moments
  std::int64_t activations = 0;  ///< see activation_bytes
  std::int64_t buffers = 0;      ///< a copy for the checkpoint being written; what others send
  std::int64_t program = 0;  ///< itself and its libraries; workers of a machine share most of it

  std::int64_t total() const {
    return weights + gradients + optimizer + activations + buffers + program;
  }
};

/// On CPUs, for a valid configuration without model.module; `shape`: its model_shape. `near`: the
/// workers of a replica map the same memory. Without train.recompute it is selective.
Memory memory_of(const job::Config& config, const job::ModelShape& shape,
                 const Placement& placement, bool near);

/// train.recompute, or else the least with which a worker needs at most `bytes`: full where
/// selective needs more.
job::Recompute choose_recompute(const job::Config& config, const job::ModelShape& shape,
                                const Placement& placement, bool near, double bytes);

/// What a forward and backward pass of one microbatch needs at once, at most.
std::int64_t activation_bytes(const job::Config& config, const job::ModelShape& shape);

/// Parts of a model that the workers of a replica share one after the other. With cluster.buckets
/// there are others.
struct Buckets {
  std::vector<std::int64_t> parameters;  ///< of each
  std::int64_t fetched = 0;  ///< by a pass after the first one, where weights are shared
};
/// All at once as long as each worker has all; else embedding, parts of blocks, norm and head,
/// small ones joined.
Buckets buckets_of(const job::ModelShape& shape, const Placement& placement);

}  // namespace teson::plan

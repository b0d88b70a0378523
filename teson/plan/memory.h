#pragma once

#include <cstdint>

#include "teson/job/config.h"
#include "teson/plan/model.h"
#include "teson/plan/pass_memory.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// Master weights, gradients and moments are fp32.
inline constexpr std::int64_t master_bytes = 4;
/// The size of an element in train.compute.
std::int64_t compute_bytes(const job::Config& config);
/// The size of a trained weight as passes read it. Hooks use autocast over fp32 weights.
std::int64_t weight_bytes(const job::Config& config, const Model& model);
/// The host memory of a worker without its tensors, as measured with libtorch for CPUs.
std::int64_t program_resident_bytes(const Model& model);
/// The size of the frozen weights that a worker holds between passes.
std::int64_t frozen_bytes(const job::Config& config, const Model& model,
                          const Placement& placement);

/// What a worker has in memory at once, at most, while no replica is missing. Of what the workers
/// of a replica have in common its part. All in bytes.
struct Memory {
  std::int64_t weights = 0;      ///< with their copy in train.compute, and the frozen ones
  std::int64_t gradients = 0;    ///< of the running lane, of lanes that are summed, the step's sum
  std::int64_t optimizer = 0;    ///< both moments
  std::int64_t activations = 0;  ///< see activation_bytes
  std::int64_t buffers = 0;      ///< a copy for the checkpoint being written; what others send
  std::int64_t program = 0;  ///< itself and its libraries; workers of a machine share most of it

  std::int64_t total() const {
    return weights + gradients + optimizer + activations + buffers + program;
  }
};

/// On CPUs, for a valid configuration. `near`: the workers of a replica map the same memory.
/// Without train.recompute it is selective.
Memory memory_of(const job::Config& config, const Placement& placement, PassMemoryCache& passes,
                 bool near);

/// train.recompute, or else the least with which a worker needs at most `bytes`: full where
/// selective needs more.
job::Recompute choose_recompute(const job::Config& config, const Placement& placement,
                                PassMemoryCache& passes, bool near, double bytes);

/// What a forward and backward pass of one microbatch needs at once, at most, in closed form. For a
/// Python model that is a rough estimate, or 0 if nothing is known.
std::int64_t activation_bytes(const job::Config& config, const Model& model);

}  // namespace teson::plan

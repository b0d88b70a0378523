#pragma once

#include <algorithm>
#include <cstdint>

#include "teson/job/config.h"
#include "teson/plan/memory.h"
#include "teson/plan/pass_memory.h"
#include "teson/plan/placement.h"
#include "teson/plan/sum_placement.h"

namespace teson::plan {

/// What is set aside for a process's CUDA or HIP context with its libraries, and as much again for
/// the allocator's slack: 3 GB, but less below 24 GB, or a small or shared GPU could run nothing.
constexpr double runtime_reserve(double capacity) {
  return std::min(3e9, capacity / 8);
}

inline constexpr std::int64_t pinned_bytes_max = 128 << 20;

/// The memory of one worker on a GPU, in bytes.
struct GpuMemory {
  job::Recompute recompute = job::Recompute::selective;
  Memory device;                   ///< while no replica is missing; `activations` is the whole pass
  int survivors = 1;               ///< see planned_survivors
  std::int64_t recovery_peak = 0;  ///< on the device, with that many replicas or more
  std::int64_t evaluation = 0;     ///< of the evaluator process, on one GPU of the job
  std::int64_t nccl = 0;           ///< its buffers, on nodes with NVLink
  std::int64_t host_program = 0;
  std::int64_t host_checkpoint = 0;  ///< pageable
  double capacity = 0;
  bool reduces_in_place = false;     ///< see SumPlacement
  std::int64_t host_sums = 0;        ///< offloaded partial sums, at their peak in recovery
  std::int64_t offloaded_bytes = 0;  ///< to the host in each step, while no replica is missing

  std::int64_t host_peak() const {
    return host_program + host_checkpoint + host_sums + pinned_bytes_max;
  }
  bool fits() const { return has_room_for(recovery_peak); }
  /// The evaluator has a context of its own, and may run during a recovery.
  bool evaluation_fits() const {
    const auto context = static_cast<std::int64_t>(runtime_reserve(capacity) / 2);
    return evaluation == 0 || has_room_for(recovery_peak + evaluation + context);
  }
  bool has_room_for(std::int64_t bytes) const { return static_cast<double>(bytes) <= usable(); }
  /// All that is no tensor. Small GPUs have no NVLink, and so few of NCCL's channels.
  double reserve() const {
    return runtime_reserve(capacity) + std::min(static_cast<double>(nccl), capacity / 10);
  }
  double usable() const { return capacity - reserve(); }
};

/// For a valid configuration. An unset train.recompute becomes the least that fits `capacity`.
/// Offloading in every step is slower than recomputing, and so comes last. An estimate of the pass
/// is too rough to fill a GPU by: it gives "selective" or "full", and counts on no offloading.
GpuMemory gpu_memory_of(const job::Config& config, const Placement& placement,
                        PassMemoryCache& passes, double capacity);

/// The choice of a worker whose passes have peaked at `peak_bytes` with one sum. gpu_memory_of
/// predicts it by the same rule. `parameters`: the trained ones of the worker's part of the model.
SumPlacement place_sums(const job::Config& config, std::int64_t parameters, std::int64_t peak_bytes,
                        double capacity);

}  // namespace teson::plan

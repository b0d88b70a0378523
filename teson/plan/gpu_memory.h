#pragma once

#include <algorithm>
#include <cstdint>

#include "teson/job/config.h"
#include "teson/plan/memory.h"
#include "teson/plan/pass_memory.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// What is set aside for the CUDA or HIP context, NCCL and library workspaces: 5 GB, but less below
/// 40 GB, or a small or shared GPU could run nothing.
constexpr double runtime_reserve(double capacity) {
  return std::min(5e9, capacity / 8);
}

inline constexpr std::int64_t pinned_bytes_max = 128 << 20;

/// The memory of one worker on a GPU, in bytes.
struct GpuMemory {
  job::Recompute recompute = job::Recompute::selective;
  Memory device;                   ///< while no replica is missing; `activations` is the whole pass
  int survivors = 1;               ///< see planned_survivors
  std::int64_t recovery_peak = 0;  ///< on the device, with that many replicas or more
  std::int64_t evaluation = 0;     ///< of the evaluator process, on one GPU of the job
  std::int64_t host_program = 0;
  std::int64_t host_checkpoint = 0;  ///< pageable
  double capacity = 0;

  std::int64_t host_peak() const { return host_program + host_checkpoint + pinned_bytes_max; }
  bool fits() const { return has_room_for(recovery_peak); }
  bool evaluation_fits() const { return has_room_for(device.total() + evaluation); }
  bool has_room_for(std::int64_t bytes) const {
    return static_cast<double>(bytes) + runtime_reserve(capacity) <= capacity;
  }
};

/// For a valid configuration. An unset train.recompute becomes "full" if
/// "selective" does not fit `capacity`.
GpuMemory gpu_memory_of(const job::Config& config, const Placement& placement,
                        PassMemoryCache& passes, double capacity);

}  // namespace teson::plan

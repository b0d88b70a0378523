#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "teson/job/config.h"
#include "teson/plan/model.h"

namespace teson::controller {

struct Hardware {
  int cores = 1;
  std::int64_t memory_bytes = 0;
  int gpus = 0;
  double gpu_bytes = 0;  ///< of the smallest
};

/// The keys that spread a new job over one machine. Shards share the weights (FSDP).
struct WorkerChoice {
  int replicas = 1, shards = 1, threads = 1, lanes = 1;
  bool fits = true;  ///< false: no choice does, and this one needs the least memory

  bool operator==(const WorkerChoice&) const = default;
};

/// The fastest choice that the planner's closed forms find room for, with two replicas or more if
/// possible, so that the job survives a failure. It has at least the lanes of `config`, whose
/// train.compute must be settled. `model` is unset if its size is not known.
WorkerChoice choose_workers(const job::Config& config, const std::optional<plan::Model>& model,
                            const Hardware& hardware);

struct HostLoad {
  int workers = 0;
  int cores = 0;  ///< 0: not known
};

/// A sentence with the remedy if a job on CPUs leaves half of every host's cores idle or more, and
/// could use them; else empty. `replicas`: how many are running.
std::string idle_cores_warning(const job::Config& config, int replicas,
                               std::span<const HostLoad> hosts);

}  // namespace teson::controller

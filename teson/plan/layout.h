#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/job/config.h"
#include "teson/plan/pass_memory.h"

namespace teson::plan {

/// Another way to run a job on GPUs, with the same global batch size.
struct Layout {
  std::vector<std::string> overrides;  ///< each "key=value", as after `--set`
  int workers = 0;
  std::int64_t recovery_peak = 0;
};

/// The `--set` options that change one layout or batch into another.
std::vector<std::string> overrides_between(const job::Config& from, const job::Config& to);

/// Searches for a layout that fits `capacity`. It tries sharded weights first, then lanes in place
/// of microbatches and sequences, full activation checkpointing, more shards, tensor parallelism,
/// pipeline stages, and last more GPUs. A resumed run keeps [batch] and the tensor-parallel degree.
std::optional<Layout> find_layout(const job::Config& config, PassMemoryCache& passes,
                                  double capacity, bool is_resumed);

}  // namespace teson::plan

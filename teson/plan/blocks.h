#pragma once

#include <cmath>
#include <cstdint>
#include <vector>

#include "teson/job/config.h"
#include "teson/job/parameter_table.h"

namespace teson::plan {

/// The elements that a pass gathers of each block, trained and frozen, in no particular order.
std::vector<std::int64_t> block_sizes(const job::ParameterTable& parameters);

/// The prefetch window of a GPU without cluster.prefetch_mb, in elements: the largest bucket, but
/// at most one block. Otherwise a large vocabulary would keep several blocks in flight.
std::int64_t default_gpu_window(const job::ParameterTable& parameters, std::int64_t largest_bucket);

/// The fraction of these parameters' blocks that train.recompute covers.
double recomputed_share(const job::Config& config, const job::ParameterTable& parameters);

/// A figure for such a fraction, from those for selective and for full recomputation.
template <typename Number>
Number interpolate(Number selective, Number full, double share) {
  return static_cast<Number>(
      std::lerp(static_cast<double>(selective), static_cast<double>(full), share));
}

}  // namespace teson::plan

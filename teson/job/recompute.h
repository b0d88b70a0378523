#pragma once

#include <algorithm>
#include <limits>
#include <optional>

#include "teson/job/config.h"

namespace teson::job {

// Between "selective" and "full", train.recompute can be a number: the first so many blocks of the
// model, or of each pipeline stage, are recomputed. The values of Recompute that follow `full`
// stand for 1, 2, … blocks.

inline constexpr int recomputed_blocks_max = 254;

/// `blocks` is from 1 to recomputed_blocks_max.
constexpr Recompute recompute_first(int blocks) {
  return static_cast<Recompute>(static_cast<int>(Recompute::full) + blocks);
}

constexpr bool is_partial(std::optional<Recompute> recompute) {
  return recompute > Recompute::full;
}

/// How many of so many blocks are recomputed. Unset counts as selective.
constexpr int recomputed_blocks(std::optional<Recompute> recompute,
                                int blocks = std::numeric_limits<int>::max()) {
  if (!is_partial(recompute)) return recompute == Recompute::full ? blocks : 0;
  return std::min(blocks, static_cast<int>(*recompute) - static_cast<int>(Recompute::full));
}

/// The same as a fraction.
constexpr double recomputed_share(std::optional<Recompute> recompute, double blocks) {
  return std::min(1.0, recomputed_blocks(recompute) / std::max(blocks, 1.0));
}

}  // namespace teson::job

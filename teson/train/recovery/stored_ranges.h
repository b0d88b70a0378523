#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "teson/checkpoint/blocked_matrix.h"
#include "teson/train/state/sharded_state.h"

namespace teson::train {

/// Neighbouring elements of a rank's shard, and their place in an array of a checkpoint.
struct StoredRange {
  std::size_t first = 0, elements = 0;  ///< in the whole model's layout, with blocked_matrices
  std::optional<Shards::Piece> source;  ///< unset: a gap between parameters, which holds zeros
};

/// Those of all ranks of a replica tile the whole layout.
std::vector<StoredRange> stored_ranges(const ShardedState& state);
/// The parameters whose tensor-parallel slices are not contiguous.
std::vector<checkpoint::BlockedMatrix> blocked_matrices(const ShardedState& state);

}  // namespace teson::train

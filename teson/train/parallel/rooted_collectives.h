#pragma once

#include <cstddef>
#include <span>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/shard_collectives.h"
#include "teson/train/parallel/transport.h"

// Broadcast and reduce for arrays that have one owner each, as a script's parameters do.
//
// A broadcast is a scatter and an all-gather, and a reduce is their mirror image (Barnett et al.,
// "Interprocessor Collective Communication Library", 1994). Each has one stage within nodes and one
// along rails, so all of a node's network cards share its traffic. The arrays of a call are cut
// into batches, which pass through the stages as a pipeline. So the network and the links within
// nodes work at once, and the busiest link carries each byte about once, however few the owners.
// The exchanges are only queued; see Transport.
namespace teson::train {

/// Arrays are cut at multiples of so many elements.
inline constexpr std::size_t rooted_alignment = 64;

struct RootedArray {
  std::span<float> data;
  int root = 0;
};

/// Copies each array from its root, where it is only read, to all other ranks.
Result<void> broadcast(Transport& transport, const ShardMesh& mesh,
                       std::span<const RootedArray> all);

/// Adds each array along the lane tree, in place at its root; elsewhere it becomes undefined.
/// `scratch` has the same size on all ranks, at least four times rooted_alignment for each. It
/// bounds the size of a batch.
Result<void> reduce(Transport& transport, Arrays& arrays, const ShardMesh& mesh,
                    std::span<const RootedArray> all, std::span<float> scratch);

}  // namespace teson::train

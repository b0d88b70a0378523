#pragma once

#include <cstddef>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// The 2^n ranks of a replica as a grid of nodes and local ranks.
struct ShardMesh {
  int rank = 0;
  int size = 1;
  int per_node = 1;  ///< ranks [k · per_node, (k + 1) · per_node) share a node

  /// `hosts`: by rank. A node is the largest subtree of ranks that always lies on one host.
  static ShardMesh of(int rank, const std::vector<std::string>& hosts);
  /// A rank talks to those of its node, and to its rail: those with the same local rank.
  TransportOptions transport_options() const;
};

/// All-gather and reduce-scatter within a replica, in place, for shards of unequal sizes: rank r
/// owns elements [cuts[r], cuts[r + 1]). Both are only queued; see Transport.
///
/// Each has two stages, one within nodes and one between ranks of the same local rank, so as few
/// bytes cross nodes as with a ring. A node's lanes are a subtree of the lane tree, so the stages
/// do not change the sum's bits.
class ShardCollectives {
 public:
  /// `receive_elements`: the size of the buffer for other ranks' gradients, equal on all ranks.
  ShardCollectives(Transport& transport, Arrays& arrays, ShardMesh mesh,
                   std::size_t receive_elements);

  /// `is_copy`: this rank's shard may be rewritten, which after an abort leaves garbage there. Only
  /// then can the stage within nodes be the transport's own all-gather.
  Result<void> all_gather(float* data, std::span<const std::size_t> cuts, bool is_copy);
  /// Leaves this rank's shard of the sum in its place in `data`. The rest becomes undefined.
  Result<void> reduce_scatter(float* data, std::span<const std::size_t> cuts);
  /// Converts pieces of bf16 pairs to fp32, and writes them one after another.
  using Widen = std::function<void(std::span<const std::span<float>> pieces, float* into)>;
  /// The same sum in fp32, of terms that stay bf16 through the first stage. Each float of `pairs`
  /// holds two of them, and `cuts` count pairs. This rank's shard is written to `sum`.
  Result<void> reduce_scatter_bf16(float* pairs, std::span<const std::size_t> cuts, float* sum,
                                   const Widen& widen);

  /// The receive buffer, which others may use while no reduce-scatter is queued.
  std::span<float> scratch() const { return {received_.get(), receive_elements_}; }

 private:
  /// This rank meets ranks `rank ^ (k · stride)` for 0 < k < members. It answers for the shards
  /// `rank ^ offset`, and so does each peer with its own rank.
  struct Stage {
    int members, stride;
    std::vector<int> offsets;
  };
  using Slices = std::vector<std::span<float>>;  ///< by rank

  Result<void> gather_in_equal_parts(const Slices& slices, const Slices& nodes);
  Result<void> gather(const Stage& stage, const Slices& slices);
  Result<std::vector<OrderedSum>> receive_terms(const Stage& stage, const Slices& slices);
  Result<void> reduce(const Stage& stage, const Slices& slices);

  Transport& transport_;
  Arrays& arrays_;
  ShardMesh mesh_;
  Stage within_nodes_, between_nodes_;
  std::size_t receive_elements_;
  Array received_;
};

}  // namespace teson::train

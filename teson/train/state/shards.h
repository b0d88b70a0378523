#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/train/flat_layout.h"

namespace teson::train {

/// How the ranks of a group share the flat storage. Each has about an equal part of every bucket,
/// so that all have as much to send when it is gathered. Of all buckets together nobody has more
/// than an equal part and a block, or a parameter that stays whole.
///
/// Blocks stay whole: so whoever has a shard can take norms and steps of it alone. In the arrays of
/// a shard (moments, sums of gradients) its pieces follow each other.
class Shards {
 public:
  /// What a rank has of a bucket, or of a part of one.
  struct Piece {
    std::size_t begin = 0;  ///< in the flat storage
    std::size_t elements = 0;
    std::size_t place = 0;  ///< in the arrays of the shard: at `begin` or before
  };

  /// Bucket i is elements [buckets[i], buckets[i + 1]): see FlatLayout::buckets. The layout
  /// outlives this. `stays_whole`, by entry, names those that one rank must have alone.
  Shards(const FlatLayout& layout, std::vector<std::int64_t> buckets, int ranks,
         const std::vector<bool>& stays_whole = {});

  const std::vector<std::int64_t>& buckets() const { return buckets_; }
  /// One a bucket, some perhaps empty.
  std::vector<Piece> pieces(int rank) const;
  /// What the rank has of [begin, end), which lies in one bucket.
  Piece piece(int rank, std::size_t begin, std::size_t end) const;
  /// The same for all ranks: rank r has [cuts[r], cuts[r + 1]), counted from `begin`.
  std::vector<std::size_t> cuts(std::size_t begin, std::size_t end) const;
  /// For each bucket, the earliest Piece::place of any rank; then the size of the smallest shard.
  std::vector<std::int64_t> earliest_places() const;

  /// The blocks of a rank, counted as the arrays of its shard are.
  std::vector<FlatBlock> blocks(int rank) const;
  /// Of a list with a number a block, one rank's after the other's: rank r's are [cuts[r],
  /// cuts[r + 1]).
  std::vector<std::size_t> block_cuts() const;
  /// Such a list in the order of the layout.
  template <typename T>
  std::vector<T> in_order(const std::vector<T>& by_rank) const {
    std::vector<T> all(by_rank.size());
    auto from = by_rank.begin();
    for (std::size_t rank = 0; rank < ranks_; ++rank) {
      for (const Cuts& cuts : cuts_) {
        const auto to = all.begin() + static_cast<std::ptrdiff_t>(cuts.blocks[rank]);
        const auto end = from + static_cast<std::ptrdiff_t>(cuts.blocks[rank + 1]) -
                         static_cast<std::ptrdiff_t>(cuts.blocks[rank]);
        std::copy(from, end, to);
        from = end;
      }
    }
    return all;
  }

 private:
  /// Of a bucket.
  struct Cuts {
    std::vector<std::size_t> blocks;  ///< rank r has blocks [blocks[r], blocks[r + 1])
    /// Elements of earlier buckets that the ranks before r have.
    std::vector<std::size_t> before;
  };
  std::size_t begin_of(std::size_t block) const {
    return static_cast<std::size_t>(block == layout_.blocks.size() ? layout_.elements
                                                                   : layout_.blocks[block].begin);
  }
  Piece piece_of(const Cuts& cuts, int rank) const;
  const Cuts& cuts_at(std::size_t element) const;

  const FlatLayout& layout_;
  std::vector<std::int64_t> buckets_;
  std::size_t ranks_;
  std::vector<Cuts> cuts_;  ///< by bucket
};

}  // namespace teson::train

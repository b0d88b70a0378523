#include "teson/train/state/shards.h"

#include <cstdlib>
#include <numeric>
#include <string>
#include <vector>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

// With the gap behind it.
constexpr std::int64_t block_max = flat_block + flat_alignment;

// Modules with two matrices each, none of which is a whole number of blocks.
FlatLayout modules(int count, std::int64_t parameters) {
  FlatLayout layout;
  for (int i = 0; i < count; ++i) {
    layout.add(
        {.name = "layers." + std::to_string(i) + ".up", .shape = {parameters / 3}, .decay = true});
    layout.add({.name = "layers." + std::to_string(i) + ".down",
                .shape = {parameters - parameters / 3},
                .decay = true});
  }
  return layout;
}

std::int64_t elements_of(const std::vector<Shards::Piece>& pieces) {
  return std::accumulate(pieces.begin(), pieces.end(), std::int64_t{0},
                         [](std::int64_t sum, const Shards::Piece& piece) {
                           return sum + static_cast<std::int64_t>(piece.elements);
                         });
}

TEST(Shards, each_rank_has_an_equal_part_of_each_bucket) {
  const FlatLayout layout = modules(12, 1'234'567);
  const std::vector<std::int64_t> buckets = layout.buckets({});
  ASSERT_EQ(buckets.size(), 13);
  for (const int ranks : {1, 2, 4, 8}) {
    const Shards shards(layout, buckets, ranks);
    for (std::size_t bucket = 0; bucket + 1 < buckets.size(); ++bucket) {
      auto end = static_cast<std::size_t>(buckets[bucket]);
      for (int rank = 0; rank < ranks; ++rank) {
        const Shards::Piece piece = shards.pieces(rank)[bucket];
        EXPECT_EQ(piece.begin, end);
        end += piece.elements;
        const std::int64_t equal = (buckets[bucket + 1] - buckets[bucket]) / ranks;
        EXPECT_LE(std::abs(static_cast<std::int64_t>(piece.elements) - equal), 2 * block_max)
            << ranks << " ranks, bucket " << bucket << ", rank " << rank;
      }
      EXPECT_EQ(end, static_cast<std::size_t>(buckets[bucket + 1]));
    }
  }
}

// Of about 20 blocks for 64 ranks most get none, but not always the same ones.
TEST(Shards, of_all_buckets_nobody_has_more_than_an_equal_part_and_a_block) {
  const FlatLayout layout = modules(100, 20 * flat_block);
  const int ranks = 64;
  const Shards shards(layout, layout.buckets({}), ranks);
  std::int64_t elements = 0;
  for (int rank = 0; rank < ranks; ++rank) {
    const std::int64_t own = elements_of(shards.pieces(rank));
    EXPECT_LE(own, layout.elements / ranks + block_max) << rank;
    elements += own;
  }
  EXPECT_EQ(elements, layout.elements);
}

TEST(Shards, a_shards_pieces_follow_each_other_in_its_arrays) {
  const FlatLayout layout = modules(5, 2'000'000);
  const Shards shards(layout, layout.buckets({}), 4);
  for (int rank = 0; rank < 4; ++rank) {
    std::size_t place = 0;
    for (const Shards::Piece& piece : shards.pieces(rank)) {
      EXPECT_EQ(piece.place, place);
      place += piece.elements;
      const Shards::Piece middle =
          shards.piece(rank, piece.begin + 10, piece.begin + piece.elements - 20);
      EXPECT_EQ(middle.begin, piece.begin + 10);
      EXPECT_EQ(middle.elements, piece.elements - 30);
      EXPECT_EQ(middle.place, piece.place + 10);
    }
  }
}

TEST(Shards, numbers_of_all_ranks_blocks_come_into_the_order_of_the_layout) {
  const FlatLayout layout = modules(7, 1'500'000);
  const Shards shards(layout, layout.buckets({}), 4);
  std::vector<std::int64_t> by_rank, expected;
  for (int rank = 0; rank < 4; ++rank) {
    EXPECT_EQ(shards.block_cuts()[static_cast<std::size_t>(rank)], by_rank.size());
    const std::vector<Shards::Piece> pieces = shards.pieces(rank);
    auto piece = pieces.begin();
    for (const FlatBlock& block : shards.blocks(rank)) {
      while (static_cast<std::size_t>(block.begin) >= piece->place + piece->elements)
        ++piece;
      by_rank.push_back(block.begin + static_cast<std::int64_t>(piece->begin - piece->place));
    }
  }
  for (const FlatBlock& block : layout.blocks)
    expected.push_back(block.begin);
  EXPECT_NE(by_rank, expected);
  EXPECT_EQ(shards.in_order(by_rank), expected);
}

}  // namespace
}  // namespace teson::train

#include "teson/checkpoint/blocked_matrix.h"

#include <algorithm>
#include <string>
#include <vector>

#include <gtest/gtest.h>

namespace teson::checkpoint {
namespace {

TEST(BlockedMatrix, every_range_is_read_in_row_major_order) {
  // Two rows of three blocks of two bytes, and right after it three rows of two blocks of one.
  const std::string array = "<<abcdefABCDEF123456>>", stored = "<<abABcdCDefEF135246>>";
  const std::vector<BlockedMatrix> matrices{{2, 2, 3, 2}, {14, 3, 2, 1}};
  ASSERT_TRUE(lie_within(matrices, array.size()));
  const ReadBytes read = [&](std::uint64_t offset, std::span<std::byte> into) {
    std::ranges::copy(std::as_bytes(std::span(stored)).subspan(offset, into.size()), into.begin());
    return Result<void>();
  };
  for (std::size_t first = 0; first <= array.size(); ++first) {
    for (std::size_t count = 0; first + count <= array.size(); ++count) {
      std::string found(count, '?');
      ASSERT_TRUE(read_unblocked(matrices, first, std::as_writable_bytes(std::span(found)), read));
      EXPECT_EQ(found, array.substr(first, count));
    }
  }
}

TEST(BlockedMatrix, overlaps_and_overflows_are_refused) {
  using Matrices = std::vector<BlockedMatrix>;
  EXPECT_FALSE(lie_within(Matrices{{0, 2, 2, 2}, {7, 1, 1, 1}}, 100));
  EXPECT_FALSE(lie_within(Matrices{{93, 2, 2, 2}}, 100));
  EXPECT_FALSE(lie_within(Matrices{{0, 1ULL << 63, 2, 1}}, 100));
  EXPECT_FALSE(lie_within(Matrices{{0, 0, 2, 2}}, 100));
}

}  // namespace
}  // namespace teson::checkpoint

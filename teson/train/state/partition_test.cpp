#include "teson/train/state/partition.h"

#include <numeric>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

// Element i of the whole layout is i.
Result<void> read_indices(std::size_t first, std::span<float> into) {
  std::iota(into.begin(), into.end(), static_cast<float>(first));
  return {};
}

TEST(Partition, a_rank_has_a_slice_of_each_parameter_of_its_stage) {
  FlatLayout whole;
  whole.add({"first", {2 * flat_block + 2}});
  whole.add({"column", {4, 2}});
  whole.add({"row", {2, 6}});
  const Partition partition(whole, {{0, 0}, {1, 0}, {1, 1}}, /*stage=*/1, /*parts=*/2, /*part=*/1);
  ASSERT_EQ(partition.local().elements, 32);
  EXPECT_EQ(partition.local().entries[1].shape, (std::vector<std::int64_t>{2, 3}));
  EXPECT_EQ(partition.block_cuts(), (std::vector<std::size_t>{0, 2, 4}));

  std::vector<float> found(20, -1), expected(20);
  ASSERT_TRUE(partition.read(2, found, read_indices));
  const auto column = static_cast<float>(whole.entries[1].offset), row = column + 16;
  std::ranges::copy(std::vector{column + 6, column + 7}, expected.begin());
  std::ranges::copy(std::vector{row + 3, row + 4, row + 5, row + 9, row + 10, row + 11},
                    expected.begin() + 14);
  EXPECT_EQ(found, expected);
}

TEST(TensorSlice, reads_across_chunks) {
  const TensorSlice slice = TensorSlice::of(std::vector<std::int64_t>{1500, 3000}, 1, 3, 1);
  std::vector<float> found(1'400'000);
  ASSERT_TRUE(slice.read(777, found, read_indices));
  for (std::size_t i = 0; i < found.size(); i += 97) {
    const std::size_t row = (777 + i) / 1000, column = 1000 + (777 + i) % 1000;
    ASSERT_EQ(found[i], static_cast<float>(3000 * row + column)) << i;
  }
}

}  // namespace
}  // namespace teson::train

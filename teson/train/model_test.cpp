#include "teson/train/model.h"

#include <algorithm>
#include <cstring>
#include <vector>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

using job::Compute;

// Element i of parameter p starts as 1,000,000 p + i.
Model numbered_model(Model::Dtypes dtypes) {
  const auto draw = [](std::size_t parameter, std::int64_t first, std::span<float> into) {
    EXPECT_EQ(first % flat_block, 0);
    for (float& value : into)
      value = static_cast<float>(1'000'000 * static_cast<std::int64_t>(parameter) + first++);
    return Result<void>();
  };
  return {{{"base", {2, 3}, job::ParameterKind::frozen}, {"a", {5}}, {"b", {2, flat_block}}},
          dtypes,
          draw};
}

TEST(Model, numbers_frozen_elements_after_the_trained_ones) {
  const Model model = numbered_model({});
  std::vector<std::int64_t> offsets;
  for (const job::Parameter& parameter : model.parameters())
    offsets.push_back(parameter.offset);
  EXPECT_EQ(offsets, (std::vector<std::int64_t>{16 + 2 * flat_block, 0, 16}));
  EXPECT_EQ(model.frozen_layout().entries.front().offset, 0);
}

TEST(Model, loads_only_the_range_that_is_asked_for) {
  Model model = numbered_model({.frozen = Compute::bf16});
  ASSERT_TRUE(model.load(16 + flat_block, 16 + 2 * flat_block));
  EXPECT_EQ(std::ranges::count(model.master(), 0.0F), 16 + flat_block);
  EXPECT_EQ(model.master()[16 + flat_block], 2'000'000 + flat_block);
  ASSERT_TRUE(model.load_frozen());
  std::vector<std::uint16_t> frozen(7);
  std::memcpy(frozen.data(), model.weights().frozen.data(), 2 * frozen.size());
  EXPECT_EQ(frozen, (std::vector<std::uint16_t>{0, 0x3f80, 0x4000, 0x4040, 0x4080, 0x40a0, 0}));
}

TEST(Model, reads_initial_values_from_any_element) {
  std::vector<float> values(3);
  ASSERT_TRUE(numbered_model({}).read_initial(2, flat_block - 1, values));
  EXPECT_EQ(values, (std::vector<float>{2'065'535, 2'065'536, 2'065'537}));
}

}  // namespace
}  // namespace teson::train

#include "teson/train/flat_layout.h"

#include <numeric>
#include <optional>
#include <string>
#include <vector>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

// Where buckets begin, by the names of their first parameters.
std::vector<std::string> first_of_buckets(const std::vector<std::string>& modules) {
  FlatLayout layout;
  for (const char* name :
       {"embed.weight", "layers.0.attention.q", "layers.0.attention.k", "layers.0.experts.0.up",
        "layers.0.experts.1.up", "layers.1.attention.q", "norm.weight", "norm.bias", "scale"})
    layout.add({name, {1024, 1024}});
  const std::vector<std::int64_t> cuts = layout.buckets(modules);
  EXPECT_EQ(cuts.back(), layout.elements);
  std::vector<std::string> names;
  for (const FlatEntry& entry : layout.entries) {
    if (names.size() < cuts.size() && entry.offset == cuts[names.size()])
      names.push_back(entry.name);
  }
  EXPECT_EQ(names.size(), cuts.size() - 1);
  return names;
}

TEST(FlatLayout, a_bucket_is_a_part_of_a_block_or_a_module_that_is_named) {
  using Names = std::vector<std::string>;
  EXPECT_EQ(first_of_buckets({}),
            (Names{"embed.weight", "layers.0.attention.q", "layers.0.experts.0.up",
                   "layers.1.attention.q", "norm.weight", "scale"}));
  EXPECT_EQ(first_of_buckets({"*.attention", "*.experts.*"}),
            (Names{"embed.weight", "layers.0.attention.q", "layers.0.experts.0.up",
                   "layers.0.experts.1.up", "layers.1.attention.q", "norm.weight", "scale"}));
  EXPECT_EQ(first_of_buckets({"layers"}),
            (Names{"embed.weight", "layers.0.attention.q", "norm.weight", "scale"}));
}

// By default a bucket has up to 1,024 Ki parameters.
TEST(FlatLayout, blocks_are_merged_and_split_by_the_bucket_size) {
  FlatLayout layout;
  layout.add({.name = "embed.weight", .shape = {4 << 20}, .decay = true});
  for (const char* name : {"layers.0.up.weight", "layers.1.up.weight", "layers.2.up.weight",
                           "layers.2.down.weight", "layers.3.up.weight"})
    layout.add({.name = name, .shape = {400 << 10}, .decay = true});
  layout.add({.name = "norm.weight", .shape = {512}, .decay = true});
  const auto sizes = [&](std::optional<double> bucket_mb) {
    std::vector<std::int64_t> cuts = layout.buckets({}, bucket_mb);
    std::adjacent_difference(cuts.begin(), cuts.end(), cuts.begin());
    return std::vector(cuts.begin() + 1, cuts.end());
  };
  using Sizes = std::vector<std::int64_t>;
  EXPECT_EQ(sizes({}), (Sizes{4 << 20, 800 << 10, 800 << 10, (400 << 10) + 512}));
  EXPECT_EQ(sizes(8), (Sizes{4 << 20, (2000 << 10) + 512}));
  EXPECT_EQ(sizes(0), (Sizes{4 << 20, 400 << 10, 400 << 10, 400 << 10, 400 << 10, 400 << 10, 512}));
  EXPECT_EQ(layout.buckets({"layers.*"}).size(), 7);
}

}  // namespace
}  // namespace teson::train

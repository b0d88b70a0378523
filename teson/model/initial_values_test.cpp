#include "teson/model/initial_values.h"

#include <vector>

#include <gtest/gtest.h>

#include "teson/base/random.h"

namespace teson::model {
namespace {

TEST(InitialValues, are_the_generators_normals_bit_for_bit) {
  constexpr std::uint64_t first_block = 3, blocks = 200;
  std::vector<float> values(blocks * initial_block - 5);
  draw_normal(values, first_block, 1, 7, 0.02);
  std::vector<float> expected;
  for (std::uint64_t block = first_block; block < first_block + blocks; ++block) {
    CounterRandom random({1, 7, block});
    for (int i = 0; i < initial_block; ++i)
      expected.push_back(static_cast<float>(0.02 * random.normal()));
  }
  expected.resize(values.size());
  EXPECT_TRUE(values == expected);
}

}  // namespace
}  // namespace teson::model

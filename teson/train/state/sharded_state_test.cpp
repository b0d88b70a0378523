#include "teson/train/state/sharded_state.h"

#include <numeric>

#include <gtest/gtest.h>

#include "teson/base/hash.h"
#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

TEST(ShardedState, hashes_the_parameters_by_name_on_any_mesh) {
  std::vector<float> by_name(3 * flat_block + 16);
  std::iota(by_name.begin(), by_name.end(), 0.0F);
  std::ranges::rotate(by_name, by_name.end() - 16);
  Sha256 sha;
  sha.update(std::as_bytes(std::span(by_name)));
  const std::string expected = sha.finish();
  for (const int shards : {1, 2, 8}) {
    test::on_each_rank({}, shards, [&](Replica& replica) {
      EXPECT_EQ(replica.shard().weights_sha256([] {}).value(), expected);
    });
  }
}

TEST(ShardedState, each_pretrained_weight_is_read_by_one_rank) {
  std::atomic<std::size_t> read = 0;
  test::on_each_rank({}, 4, [&](Replica& replica) {
    EXPECT_TRUE(replica.shard().set_weights([&](auto&, std::size_t first, std::span<float> into) {
      read += into.size();
      std::iota(into.begin(), into.end(), 0.5F + static_cast<float>(first));
      return Result<void>();
    }));
    const std::vector<float> weights = test::weights_of(replica);
    EXPECT_EQ(weights[150'000], 150'000.5F);
    EXPECT_EQ(weights.back(), 15.5F);
  });
  EXPECT_EQ(read, 3 * flat_block + 16);
}

}  // namespace
}  // namespace teson::train

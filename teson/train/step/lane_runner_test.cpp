#include "teson/train/step/lane_runner.h"

#include <gtest/gtest.h>

#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

TEST(LaneRunner, a_wave_is_the_sum_of_all_ranks_lanes_and_microbatches) {
  job::Config config;
  config.batch = {.lanes = 4, .microbatches = 2, .sequences = 3};
  for (const int shards : {1, 2}) {
    const float expected = shards == 1 ? 11 + 12 : 21 + 22 + 31 + 32;
    test::on_each_rank(config, shards, [&](Replica& replica) {
      std::vector<float> shard(replica.shard().elements(), NAN);
      const auto wave = replica.lanes().compute(1, shard.data(), [] {}).value();
      EXPECT_EQ(shard, std::vector(shard.size(), expected));
      EXPECT_EQ(wave.totals.loss, expected);
      EXPECT_EQ(wave.totals.targets, 2 * 4 * shards);
      EXPECT_EQ(wave.lanes.back().samples, 2 * 3);
    });
  }
}

}  // namespace
}  // namespace teson::train

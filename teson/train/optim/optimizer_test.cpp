#include "teson/train/optim/optimizer.h"

#include <gtest/gtest.h>

#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

TEST(Optimizer, applies_each_groups_rate_and_decay_to_the_mean_gradient_on_any_mesh) {
  job::Config config;
  config.optimizer = {.method = job::Method::sgd,
                      .learning_rate = 0.5,
                      .weight_decay = 0.25,
                      .clip_norm = 0,
                      .schedule = job::ScheduleKind::wsd,
                      .groups = {"b learning_rate=2"}};
  for (const int shards : {1, 4}) {
    test::on_each_rank(config, shards, [](Replica& replica) {
      std::vector<float> sum(replica.shard().buffer().elements(), 6);
      replica.shard().buffer().write_totals({.loss = 10, .targets = 2}, sum.data());
      const double squares = replica.optimizer().sum_of_squares(sum.data()).value();
      EXPECT_EQ(squares, 36 * (3 * flat_block + 16));
      EXPECT_EQ(replica.optimizer().apply(sum.data(), squares, 2).value().loss, 5);
      ASSERT_TRUE(replica.store().weights_changed());
      const std::vector<float> weights = test::weights_of(replica);
      EXPECT_EQ(weights[160'000], 160'000 - 0.5 * (3 + 0.25 * 160'000));
      EXPECT_EQ(weights[3 * flat_block], 3 * flat_block - 2 * 3);
    });
  }
}

}  // namespace
}  // namespace teson::train

#include "teson/controller/control/stop_budget.h"

#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

// Steps take 10 s, and the checkpoint of step 3 takes 45 s.
void measure(StopBudget& budget) {
  for (int step = 1; step <= 7; ++step)
    budget.committed(step, 10, Instant(step * 10s));
  budget.checkpoint_written(3, Instant(75s));
}

TEST(StopBudget, the_default_grace_follows_the_measurements) {
  const job::Config config;
  StopBudget budget(config, 0s);
  EXPECT_EQ(budget.grace(), 10s);
  EXPECT_FALSE(budget.measured());
  measure(budget);
  EXPECT_EQ(budget.measured(), 55s);
  EXPECT_EQ(budget.grace(), 110s);
  EXPECT_EQ(StopBudget(config, 90s).grace(), 80s) << "what the scheduler gives is used";
}

TEST(StopBudget, a_script_has_time_for_its_longest_evaluation) {
  job::Config config;
  config.script.command = {"train.py"};
  StopBudget budget(config, 0s);
  measure(budget);
  for (int step = 8; step <= 20; ++step)
    budget.committed(step, step == 8 ? 300 : 10, Instant(step * 10s + 290s));
  EXPECT_EQ(budget.grace(), 110s + 300s);
}

TEST(StopBudget, a_configured_grace_is_a_limit) {
  job::Config config;
  config.cluster.grace_seconds = 25;
  StopBudget budget(config, 90s);
  measure(budget);
  EXPECT_EQ(budget.grace(), 25s);
  EXPECT_EQ(expected_grace(config), 25s);
}

// Its plan has steps of 10 s, and its checkpoint has 96 GB.
TEST(StopBudget, llama_3_8b_is_expected_to_need_over_a_minute) {
  const auto config =
      job::parse_config("", "",
                        {"model.preset=llama3-8b", "model.vocabulary=128256", "train.device=cuda",
                         "batch.lanes=512", "batch.sequences=1", "batch.sequence_length=8192",
                         "cluster.replicas=8", "cluster.shards=8"});
  ASSERT_TRUE(config) << config.error().message;
  EXPECT_GT(expected_grace(*config), 1min);
  EXPECT_LT(expected_grace(*config), 3min);
}

TEST(StopBudget, an_open_device_is_not_taken_for_cpus) {
  const auto config = job::parse_config(
      "", "", {"model.preset=llama3-8b", "model.vocabulary=128256", "train.device=auto"});
  ASSERT_TRUE(config) << config.error().message;
  EXPECT_EQ(expected_grace(*config), 10s);
}

}  // namespace
}  // namespace teson::controller

#include "teson/plan/replica_loss.h"

#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/plan/plan_testing.h"

namespace teson::plan {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

Plan plan_8b(const std::vector<std::string>& overrides) {
  const auto config = job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml", overrides);
  return make_plan(config.value(), *find_product("H100")).value();
}

std::optional<BatchLayout> better_than(const std::vector<std::string>& overrides) {
  return find_batch_layout(job::load_config("", overrides).value(),
                           [](const job::Config&) { return true; });
}

TEST(ReplicaLoss, eight_waves_on_seven_replicas_take_twice_as_long) {
  const Plan plan = plan_8b({"batch.lanes=64"});
  const auto json = nlohmann::json::parse(to_json(plan))["lost_replica"];
  EXPECT_EQ(json["waves_per_replica"], 1);
  EXPECT_EQ(json["waves_per_survivor"], 2);
  EXPECT_EQ(json["slowdown"], 1.0);
  // Only the update and the all-reduce do not double.
  EXPECT_NEAR(plan.loss.value().step_s / plan.worker.step_s(), 1.9, 0.1);
  EXPECT_THAT(to_text(plan), HasSubstr("2 of the 8 waves each instead of 1 (+100 %)"));
}

TEST(ReplicaLoss, slows_the_shipped_8b_job_by_an_eighth) {
  const Plan plan = plan_8b({});
  EXPECT_TRUE(plan.worker.gpu->fits());
  EXPECT_EQ(plan.loss.value().count.slowdown(), 9.0 / 8 - 1);
  EXPECT_NEAR(plan.loss->step_s / plan.worker.step_s(), 9.0 / 8, 0.02);
  EXPECT_FALSE(plan.loss->better);
}

// A worker has 12 bytes for an eighth of the parameters, and a gradient has 4. The link attains
// three quarters of its 50 GB/s.
TEST(ReplicaLoss, gpus_pause_for_the_state) {
  const Plan fast = plan_8b({});
  EXPECT_NEAR(fast.loss.value().transfer_s, 12 * 8.03e9 / 8 / 37.5e9, 1e-4);
  EXPECT_NEAR(fast.loss->link_load * fast.loss->step_s, 4 * 8.03e9 / 8 / 37.5e9, 1e-4);
  EXPECT_THAT(to_text(fast),
              HasSubstr("--hosts 8 --strategy groups:group=1,waves=63,transfer=322ms,load=100"));
  EXPECT_THAT(to_text(fast), HasSubstr("they pause for 0.32 s"));
}

// A lone survivor's step takes about 10,000 s, and a gradient has 32 Gbit.
TEST(ReplicaLoss, on_cpus_the_link_decides_whether_the_survivors_pause) {
  const auto text_with = [](double link_bits) {
    const auto config =
        job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml",
                         {"cluster.replicas=2", "cluster.min_replicas=1", "batch.lanes=16"});
    Device core = devices().front();
    core.link_bits = link_bits;
    return to_text(make_plan(config.value(), core).value());
  };
  EXPECT_THAT(text_with(1e9), HasSubstr("while they train"));
  EXPECT_THAT(text_with(1e6), HasSubstr("they pause for 96363.13 s"));
}

TEST(ReplicaLoss, is_not_a_slowdown_where_nobody_takes_over) {
  EXPECT_THAT(to_text(plan_8b({"cluster.min_replicas=8"})), HasSubstr("waits for its replacement"));
  const Plan elastic = plan_8b({"train.mode=elastic"});
  EXPECT_THAT(to_text(elastic), HasSubstr("leave out its lanes"));
  EXPECT_TRUE(nlohmann::json::parse(to_json(elastic))["lost_replica"].is_null());
}

// On 8 replicas, 16 waves go from 2 to 3, and 32 from 4 to 5.
TEST(ReplicaLoss, a_better_layout_keeps_the_global_batch_if_it_can) {
  const auto layout = better_than(
      {"cluster.replicas=8", "batch.lanes=8", "batch.microbatches=2", "batch.sequences=4"});
  EXPECT_THAT(layout.value().overrides,
              ElementsAre("batch.lanes=32", "batch.microbatches=1", "batch.sequences=2"));
  EXPECT_EQ(layout->count.slowdown(), 0.25);
}

// On 4 replicas, 12 waves go from 3 to 4, and no layout that keeps all busy does better.
TEST(ReplicaLoss, a_better_layout_changes_the_batch_if_it_must) {
  const auto with = [](const char* lanes) {
    return better_than({"cluster.replicas=4", lanes, "batch.microbatches=1", "batch.sequences=1"});
  };
  EXPECT_THAT(with("batch.lanes=8").value().overrides, ElementsAre("batch.lanes=12"));
  EXPECT_FALSE(with("batch.lanes=12"));
  EXPECT_FALSE(better_than({"cluster.replicas=2", "batch.lanes=2"}));
}

TEST(ReplicaLoss, a_layout_that_does_not_fit_is_not_suggested) {
  const auto config = job::load_config("", {"cluster.replicas=8", "batch.lanes=8"}).value();
  EXPECT_FALSE(find_batch_layout(config, [](const job::Config&) { return false; }));
}

}  // namespace
}  // namespace teson::plan

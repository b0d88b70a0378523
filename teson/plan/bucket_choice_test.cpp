#include "teson/plan/bucket_choice.h"

#include <algorithm>
#include <limits>
#include <string>
#include <vector>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/plan/plan_testing.h"

namespace teson::plan {
namespace {

constexpr double unlimited = std::numeric_limits<double>::infinity();

// ZeRO-3 on two CPU workers: an embedding and a head of 24 MiB, and eight blocks of 6 MiB.
class BucketChoice : public testing::Test {
 protected:
  static job::Config config(std::vector<std::string> overrides = {}) {
    overrides.insert(overrides.begin(),
                     {"model.hidden=384", "model.layers=8", "model.heads=6", "model.kv_heads=2",
                      "model.feed_forward=1024", "model.vocabulary=16384", "model.tied_head=false",
                      "batch.lanes=2", "batch.sequences=2", "batch.sequence_length=256",
                      "cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"});
    return job::load_config("", overrides).value();
  }
  static WorkerSpeed speed(double gbps, double latency_s = 1e-4) {
    return {.flop_s = 1 / 80e9, .byte_s = 4e-9 / gbps, .latency_s = latency_s, .launch_s = 1e-4};
  }
  BucketModel model(const WorkerSpeed& worker, const job::Config& job = config()) const {
    return {job, llama_, placement_of(job), worker};
  }
  static WorkerPlan planned(const std::vector<std::string>& overrides, int machines = 2) {
    return make_plan(config(overrides), devices().front(), machines).value().worker;
  }

  static constexpr double table = 16384 * 384, block = 384 * (2 * (384 + 128) + 3 * 1024 + 2);
  Model llama_ = describe_llama(config(), job::model_shape(config()).value());
};

// With one bucket a block, a pass gathers the blocks and the norm twice and the head once, reduces
// all of them, and sends 1,024 rows of the embedding each way.
TEST_F(BucketChoice, counts_every_byte_and_collective_that_nothing_overlaps) {
  const double parameters = 3 * (8 * block + 384) + 2 * table + 2 * 1024 * 384;
  const double uneven = 3 * 384;  // one worker owns the norm
  const job::Config named = config({"cluster.buckets=['model.layers.*']"});
  EXPECT_NEAR(model(speed(1), named).cost({.prefetch_mb = 0}).exposed_s,
              4 * (parameters + uneven) * 4e-9 + (3 * 9 + 4) * 2e-4, 1e-9);
}

TEST_F(BucketChoice, gathers_once_a_step_under_zero_2_and_reduces_once_a_lane) {
  const WorkerSpeed launches_only{.flop_s = 1e-9, .launch_s = 1};
  const auto collectives = [&](const char* share) {
    const job::Config job = config(
        {"cluster.buckets=['model.layers.*']", "batch.lanes=4", "batch.microbatches=3", share});
    return model(launches_only, job).cost({}).exposed_s;
  };
  EXPECT_NEAR(collectives("cluster.share=gradients"), 11 + 2 * 11, 1e-6);
  EXPECT_NEAR(collectives("cluster.share=weights"), 6 * (11 + 9) + 2 * 11, 1e-6);
}

TEST_F(BucketChoice, is_within_two_percent_of_an_exhaustive_search) {
  for (const double gbps : {0.1, 0.5, 1.0, 2.0, 10.0, 100.0}) {
    for (const double latency_s : {1e-5, 1e-3, 1e-2}) {
      const BucketModel costs = model(speed(gbps, latency_s));
      double best = unlimited;
      for (int bucket_mb = 0; bucket_mb <= 100; bucket_mb += 2) {
        for (int prefetch_mb = 0; prefetch_mb <= 200; prefetch_mb += 8)
          best = std::min(best, costs.cost({bucket_mb, prefetch_mb}).exposed_s);
      }
      const double chosen = costs.cost(costs.choose(unlimited)).exposed_s;
      EXPECT_LE(costs.compute_s() + chosen, 1.02 * (costs.compute_s() + best))
          << gbps << " Gbit/s, " << latency_s << " s";
    }
  }
}

TEST_F(BucketChoice, merges_blocks_against_latency_and_prefetches_against_a_slow_link) {
  EXPECT_GE(model(speed(100, 2e-2)).choose(unlimited).bucket_mb, 16);
  EXPECT_GT(model(speed(1)).choose(unlimited).prefetch_mb, 24);
  const WorkerSpeed instant{.flop_s = 1 / 80e9};
  EXPECT_EQ(model(instant).choose(unlimited), BucketSizes());
}

TEST_F(BucketChoice, keeps_what_the_job_sets) {
  const auto chosen = [&](const char* setting) {
    return model(speed(1), config({setting})).choose(unlimited);
  };
  EXPECT_EQ(chosen("cluster.bucket_mb=3").bucket_mb, 3);
  EXPECT_EQ(chosen("cluster.prefetch_mb=0").prefetch_mb, 0);
  const BucketSizes named = chosen("cluster.buckets=['*.mlp']");
  EXPECT_FALSE(named.bucket_mb);
  EXPECT_TRUE(named.prefetch_mb);
  const auto both = job::load_config("", {"cluster.bucket_mb=3", "cluster.buckets=['*.mlp']"});
  ASSERT_FALSE(both);
  EXPECT_THAT(both.error().message, testing::HasSubstr("set only one"));
}

TEST_F(BucketChoice, gives_up_overlap_before_it_exceeds_the_budget) {
  const WorkerPlan free = planned({"cluster.link_gbps=1"});
  const WorkerPlan fixed = planned({"cluster.bucket_mb=4", "cluster.prefetch_mb=24"});
  ASSERT_GT(free.memory.total(), fixed.memory.total());
  const WorkerPlan tight =
      planned({"cluster.link_gbps=1", fmt::format("train.memory_budget={}", fixed.memory.total())});
  EXPECT_LE(tight.memory.total(), fixed.memory.total());
  EXPECT_EQ(tight.recompute, job::Recompute::selective);
  EXPECT_GT(tight.exposed_communication_s, free.exposed_communication_s);
}

TEST_F(BucketChoice, leaves_workers_that_share_memory_alone) {
  const WorkerPlan worker = planned({"cluster.link_gbps=1"}, 1);
  EXPECT_EQ(worker.sizes, BucketSizes());
  EXPECT_FALSE(worker.bucket_cost);
}

TEST_F(BucketChoice, is_printed_by_the_plan) {
  const auto job = config({"cluster.bucket_mb=13", "cluster.prefetch_mb=7"});
  const Plan plan = make_plan(job, devices().front(), 2).value();
  const auto json = nlohmann::json::parse(to_json(plan));
  EXPECT_EQ(json["buckets"], 1 + 4 + 1);  // the norm joins the last two blocks
  EXPECT_EQ(json["bucket_mb"], 13);
  EXPECT_EQ(json["prefetch_mb"], 7);
  EXPECT_TRUE(json["others"][0]["prefetch_mb"].is_null());
  EXPECT_THAT(to_text(plan), testing::ContainsRegex("prefetch, MiB +7 +- +- +7"));
}

}  // namespace
}  // namespace teson::plan

#include "teson/plan/plan.h"

#include <filesystem>
#include <string>
#include <tuple>
#include <vector>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/plan/plan_testing.h"

namespace teson::plan {
namespace {

const Device& h100() {
  return *find_product("H100");
}

// Plans a shipped job for H100s, and any other for CPUs with one worker per node.
Plan plan_of(const std::string& file, const std::vector<std::string>& overrides) {
  const std::filesystem::path source = TESON_SOURCE_DIR;
  const auto config = job::load_config(file.empty() ? "" : source / "configs" / file, overrides);
  EXPECT_TRUE(config) << config.error().message;
  if (file.empty()) return make_plan(*config, devices().front(), 64).value();
  return make_plan(*config, h100()).value();
}

// 31.6 million parameters. Checkpoints are written while passes go on.
std::vector<std::string> small_model(std::vector<std::string> with) {
  const std::vector<std::string> model = {
      "model.hidden=512",      "model.layers=8",          "model.heads=8",
      "model.kv_heads=4",      "model.feed_forward=1376", "model.vocabulary=8192",
      "model.tied_head=false", "model.context=256",       "checkpoint.every=10"};
  with.insert(with.end(), model.begin(), model.end());
  return with;
}

// Of its parts that two workers share, these parameters pass by at most: the gradient of the last
// feed-forward part while the head's leaves; half of the weights of that part, and of two blocks
// that come.
constexpr double attention = 512 * 2 * (512 + 256), feed_forward = 3 * 512 * 1376;
constexpr double passing_gradients = feed_forward + 512 * 8192;
constexpr double passing_weights = (feed_forward + 2 * (attention + feed_forward)) / 2;

TEST(Plan, has_the_published_parameters_on_as_many_workers_as_the_file_says) {
  for (const auto& [file, parameters, workers] :
       {std::tuple("llama3_8b.toml", 8'030'261'248, 64),
        std::tuple("llama3_70b.toml", 70'553'706'496, 512),
        std::tuple("llama3_405b.toml", 405'853'388'800, 2048)}) {
    const Plan plan = plan_of(file, {});
    EXPECT_EQ(plan.parameters, parameters);
    EXPECT_EQ(plan.config.cluster.workers(), workers);
  }
}

// The arrays of a worker in multiples of fp32 weights: weights, gradients, moments, and the
// checkpoint's copy of weights and moments.
TEST(Plan, cuts_among_the_workers_of_a_replica_what_they_share) {
  const auto arrays = [](const Plan& plan, const WorkerPlan& worker) {
    const Memory& memory = worker.memory;
    return static_cast<double>(memory.weights + memory.gradients + memory.optimizer +
                               memory.buffers) /
           (4.0 * static_cast<double>(plan.parameters));
  };
  const Plan alone = plan_of("", small_model({"cluster.replicas=1", "batch.lanes=4"}));
  EXPECT_NEAR(arrays(alone, alone.worker), 1 + 3 + 2 + 3, 0.01);
  EXPECT_TRUE(alone.others.empty());
  const Plan pair =
      plan_of("", small_model({"cluster.replicas=1", "cluster.shards=2", "batch.lanes=4"}));
  EXPECT_EQ(pair.worker.placement.shared, "update");
  EXPECT_NEAR(arrays(pair, pair.worker), 1 + 1 + (2 + 2 + 3) / 2.0, 0.05);
  ASSERT_EQ(pair.others.size(), 3U);
  EXPECT_EQ(pair.others[0].placement.shared, "nothing");  // two replicas, of two lanes each
  EXPECT_NEAR(arrays(pair, pair.others[0]), 1 + (2 + 1) + 2 + 3, 0.05);
  EXPECT_NEAR(arrays(pair, pair.others[1]), 1 + passing_gradients / 31.6e6 + (2 + 2 + 3) / 2.0,
              0.05);
  EXPECT_NEAR(arrays(pair, pair.others[2]),
              (passing_gradients + passing_weights) / 31.6e6 + (1 + 2 + 2 + 3) / 2.0, 0.05);
}

// The last checkpoint needs no copy: weights and moments of half of the model.
TEST(Plan, needs_less_if_no_checkpoint_is_written_beside_passes) {
  std::vector<std::string> settings = small_model({"cluster.shards=2", "cluster.share=weights"});
  const Memory beside = plan_of("", settings).worker.memory;
  settings.emplace_back("checkpoint.every=0");
  const Memory after = plan_of("", settings).worker.memory;
  EXPECT_NEAR(static_cast<double>(beside.total() - after.total()), 4 * 3 * 31.6e6 / 2, 1e5);
}

TEST(Plan, counts_a_staging_copy_for_a_fixed_interval_but_not_for_the_automatic_timer) {
  const auto peak_with = [](const char* interval) {
    std::vector<std::string> settings = small_model({interval});
    settings.emplace_back("checkpoint.every=0");
    return static_cast<double>(plan_of("", settings).worker.memory.total());
  };
  EXPECT_EQ(peak_with("checkpoint.interval=auto"), peak_with("checkpoint.interval=off"));
  EXPECT_NEAR(peak_with("checkpoint.interval=10m") - peak_with("checkpoint.interval=auto"),
              4 * 3 * 31.6e6, 2e5);
}

// On one machine the workers of a replica have all weights once, and each a lane's gradient.
TEST(Plan, counts_what_is_in_common_memory_once) {
  const auto config = job::load_config("", small_model({"cluster.replicas=2", "cluster.shards=4",
                                                        "batch.lanes=8", "cluster.share=weights"}))
                          .value();
  const Device& core = devices().front();
  const Plan near = make_plan(config, core, 2).value(), apart = make_plan(config, core, 3).value();
  const double all = 4.0 * static_cast<double>(near.parameters);
  const auto weights = [](const WorkerPlan& worker) {
    return static_cast<double>(worker.memory.weights);
  };
  EXPECT_NEAR(weights(near.worker) / all, 1 / 4.0, 0.01);
  EXPECT_GT(weights(apart.worker) / all, 1 / 4.0 + 0.1);
  const WorkerPlan &update = near.others[1], &sent = apart.others[1];
  ASSERT_EQ(update.placement.shared, "update");
  EXPECT_NEAR(weights(update) / all, 1 / 4.0, 0.01);
  EXPECT_NEAR(weights(sent) / all, 1, 0.01);
  EXPECT_EQ(update.memory.optimizer, sent.memory.optimizer);
  // Only between replicas: half of each quarter of the sum, there and back.
  EXPECT_NEAR(static_cast<double>(near.worker.sent_bytes) / all, 1 / 4.0, 0.01);
  EXPECT_GT(apart.worker.sent_bytes, 4 * near.worker.sent_bytes);
}

// A step then takes a forward pass of the blocks more: four instead of three.
TEST(Plan, computes_blocks_again_where_the_budget_wants_it) {
  const Plan free = plan_of("llama3_8b.toml", {"train.memory_budget=1e12"});
  EXPECT_EQ(free.worker.recompute, job::Recompute::selective);
  EXPECT_EQ(free.worker.recompute_s, 0);
  const auto budget = [&](double part) {
    return fmt::format(
        "train.memory_budget={}",
        free.worker.gpu->reserve() + part * static_cast<double>(free.worker.gpu->recovery_peak));
  };
  EXPECT_EQ(plan_of("llama3_8b.toml", {budget(1.001)}).worker.recompute, job::Recompute::selective);
  const Plan tight = plan_of("llama3_8b.toml", {budget(0.98)});
  EXPECT_EQ(tight.worker.recompute, job::Recompute::full);
  EXPECT_LT(tight.worker.memory.total(), 0.98 * free.worker.memory.total());
  EXPECT_NEAR(tight.worker.compute_s / free.worker.compute_s, 4.0 / 3, 0.03);
  EXPECT_DOUBLE_EQ(tight.worker.compute_s, free.worker.compute_s + tight.worker.recompute_s);
  const Plan given = plan_of("llama3_8b.toml", {budget(0.98), "train.recompute=selective"});
  EXPECT_EQ(given.worker.memory.total(), free.worker.memory.total());
}

// PyTorch's data-parallel training sent 127 MB a step and rank, by the kernel's count.
TEST(Plan, knows_what_workers_send_each_other) {
  const Plan two = plan_of("", small_model({"cluster.replicas=2", "batch.lanes=2"}));
  EXPECT_NEAR(static_cast<double>(two.worker.sent_bytes), 127e6, 1e6);
  const Plan one = plan_of("", small_model({"cluster.replicas=1", "batch.lanes=2"}));
  EXPECT_EQ(one.worker.sent_bytes, 0);
  EXPECT_EQ(one.worker.exposed_communication_s, 0);
  // Two waves: half of the gradient twice, then half of the weights; half of a half to and from
  // the other replica.
  const Plan four =
      plan_of("", small_model({"cluster.replicas=2", "cluster.shards=2", "batch.lanes=8"}));
  EXPECT_NEAR(static_cast<double>(four.worker.sent_bytes), 2 * 63e6 + 63e6 + 63e6, 2e6);
  // Each wave fetches half of the weights, and that of the blocks twice. Of the embedding there are
  // but the rows of 2,048 tokens.
  const WorkerPlan& weights = four.others.back();
  EXPECT_EQ(weights.placement.shared, "weights");
  EXPECT_NEAR(static_cast<double>(weights.sent_bytes),
              2 * (63e6 + 46e6 + 63e6 - 2 * (8.4e6 - 2.1e6)) + 63e6, 2e6);
}

TEST(Plan, hides_the_all_reduce_behind_the_last_backward_pass_but_for_the_embedding) {
  const auto worker_of = [](int sequences, int microbatches) {
    return plan_of("", small_model({"cluster.replicas=2", "batch.lanes=2",
                                    fmt::format("batch.sequences={}", sequences),
                                    fmt::format("batch.microbatches={}", microbatches),
                                    "batch.sequence_length=8"}))
        .worker;
  };
  const double byte_s = 8 / devices().front().link_bits;
  EXPECT_NEAR(worker_of(1024, 1).exposed_communication_s / byte_s, 4 * 8192 * 512, 1e5);
  // A short pass hides only its own backward part, which is two thirds of it.
  const WorkerPlan worker = worker_of(1, 1024);
  EXPECT_NEAR((worker.exposed_communication_s + worker.compute_s / 1024 * 2 / 3) / byte_s, 127e6,
              1e6);
}

TEST(Plan, exposes_the_whole_all_reduce_of_the_eager_engine) {
  const Plan plan =
      plan_of("", small_model({"cluster.replicas=2", "batch.lanes=2", "batch.sequences=1024",
                               "batch.sequence_length=8", "train.engine=eager"}));
  EXPECT_NEAR(plan.worker.exposed_communication_s * devices().front().link_bits / 8, 127e6, 1e6);
}

// Llama 3.1 405B took 30.84 million hours of H100 for 15.6 thousand billion tokens (Meta's model
// card).
TEST(Plan, expects_the_speed_that_was_published) {
  const Plan plan = plan_of("llama3_405b.toml", {"train.recompute=selective"});
  const double seconds_per_token =
      plan.worker.compute_s * 2048 / static_cast<double>(job::tokens_per_step(plan.config));
  EXPECT_NEAR(seconds_per_token / (30.84e6 * 3600 / 15.6e12), 1, 0.15);
}

TEST(Plan, is_one_line_of_json_or_a_table) {
  const Plan plan = plan_of("llama3_8b.toml", {});
  const auto json = nlohmann::json::parse(to_json(plan));
  EXPECT_EQ(json["parameters"], 8'030'261'248);
  EXPECT_EQ(json["plan_hash"].get<std::string>().size(), 16U);
  std::int64_t held = 0;
  for (const auto& [name, bytes] : json["held_by"].items())
    held += bytes.get<std::int64_t>();
  EXPECT_EQ(json["peak_bytes_per_rank"], held);
  EXPECT_EQ(json["others"][2]["shared"], "gradients");
  const std::string text = to_text(plan);
  for (const char* part :
       {"8,030,261,248 parameters", "8 replicas of 8", "ZeRO-3/FSDP", "The job fits"})
    EXPECT_THAT(text, testing::HasSubstr(part));
}

TEST(Plan, on_cpus_says_whether_the_budget_is_met) {
  // Weights and moments alone take 379 MB.
  EXPECT_THAT(to_text(plan_of("", small_model({"train.memory_budget=3e8"}))),
              testing::ContainsRegex("fits train.memory_budget +no"));
  EXPECT_THAT(to_text(plan_of("", small_model({"train.memory_budget=3e10"}))),
              testing::ContainsRegex("fits train.memory_budget +yes"));
}

}  // namespace
}  // namespace teson::plan

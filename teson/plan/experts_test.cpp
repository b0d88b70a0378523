#include "teson/plan/experts.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/plan/plan.h"

namespace teson::plan {
namespace {

class ExpertsPlan : public testing::Test {
 protected:
  static constexpr std::int64_t layers = 48, hidden = 2048, tokens = 16 * 8192;  // of a worker
  static constexpr std::int64_t of_an_expert = 3 * 768 * hidden;

  // The matrices of Qwen3-30B-A3B.
  static Plan plan_with(const std::vector<std::string>& overrides, std::int64_t experts = 128) {
    PythonModel table{.has_hooks = true, .bf16_weights = true, .reads_tokens = true};
    table.rows.push_back({"model.embed_tokens.weight", {151936, hidden}});
    for (int i = 0; i < layers; ++i) {
      const std::string layer = fmt::format("model.layers.{}.", i);
      table.rows.push_back({layer + "self_attn.qkv_proj.weight", {5120, hidden}});
      table.rows.push_back({layer + "self_attn.o_proj.weight", {hidden, 4096}});
      table.rows.push_back({layer + "mlp.experts.gate_up_proj", {experts, 1536, hidden}});
      table.rows.back().experts_per_token = 8;
      table.rows.push_back({layer + "mlp.experts.down_proj", {experts, hidden, 768}});
      table.rows.back().experts_per_token = 8;
      table.rows.push_back({layer + "mlp.gate.weight", {experts, hidden}});
    }
    table.rows.push_back({"lm_head.weight", {151936, hidden}});
    std::vector<std::string> all{"cluster.replicas=1",     "cluster.shards=32",
                                 "cluster.min_replicas=1", "batch.lanes=512",
                                 "batch.sequences=2",      "train.recompute=selective"};
    all.insert(all.end(), overrides.begin(), overrides.end());
    const auto job = job::load_config(TESON_SOURCE_DIR "/configs/qwen3_30b_a3b.toml", all).value();
    return make_plan(job, {describe_table(job, table), {}}, *find_product("H100"), 4, false);
  }
};

TEST_F(ExpertsPlan, counts_the_parameters_and_flops_of_active_experts) {
  const Plan plan = plan_with({"cluster.expert_parallel=1"});
  EXPECT_EQ(plan.parameters - plan.active, layers * 120 * of_an_expert);
  EXPECT_NEAR(static_cast<double>(plan.active), 3.35e9, 0.01e9);
  EXPECT_THAT(to_text(plan), testing::HasSubstr(" active)"));
  const Plan wider = plan_with({"cluster.expert_parallel=1"}, 256);
  EXPECT_LT(wider.worker.compute_s, 1.2 * plan.worker.compute_s);
}

TEST_F(ExpertsPlan, tokens_travel_in_the_place_of_experts) {
  const WorkerPlan gathering = plan_with({"cluster.expert_parallel=1"}).worker;
  const WorkerPlan owning = plan_with({"cluster.expert_parallel=32"}).worker;
  EXPECT_EQ(gathering.all_to_all_bytes, 0);
  // Five rows of bf16 for each of a token's experts, unless that is on the same worker.
  EXPECT_EQ(owning.all_to_all_bytes, layers * tokens * 8 * 5 * 2 * hidden / 32 * 31);
  EXPECT_LT(owning.sent_bytes - owning.all_to_all_bytes, gathering.sent_bytes / 15);
  EXPECT_EQ(owning.memory.optimizer, gathering.memory.optimizer);
}

TEST_F(ExpertsPlan, suggests_the_fastest_degree_that_divides_the_experts) {
  const Plan plan = plan_with({"cluster.expert_parallel=1", "train.recompute=full"}, 24);
  ASSERT_EQ(plan.by_expert_degree.size(), 4);
  ASSERT_TRUE(plan.suggested_degree);
  for (const auto& [degree, worker] : plan.by_expert_degree) {
    EXPECT_EQ(24 % degree, 0);
    EXPECT_GE(worker.step_s(),
              plan.by_expert_degree.at(plan.suggested_degree.value_or(1)).step_s());
  }
}

TEST(ExpertRules, name_what_fits_or_is_missing) {
  const auto refusal = [](const std::string& set) {
    const auto job = job::load_config(TESON_SOURCE_DIR "/configs/qwen3_30b_a3b.toml", {set});
    return job ? "" : job.error().message;
  };
  using testing::HasSubstr;
  EXPECT_THAT(refusal("cluster.expert_parallel=3"), HasSubstr("1, 2, 4, 8, 16, 32 fit"));
  EXPECT_THAT(refusal("cluster.share=update"), HasSubstr("cluster.share = \"weights\""));
  EXPECT_EQ(refusal("cluster.expert_parallel=8"), "");
  const auto dense =
      job::load_config(TESON_SOURCE_DIR "/configs/tiny.toml", {"cluster.expert_parallel=1"});
  ASSERT_FALSE(dense);
  EXPECT_THAT(dense.error().message, HasSubstr("needs a mixture of experts"));
}

}  // namespace
}  // namespace teson::plan

#include "teson/plan/model.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/plan/plan_testing.h"

namespace teson::plan {
namespace {

class PythonPlan : public testing::Test {
 protected:
  static constexpr std::int64_t base = 8'030'261'248, adapters = 32 * 2 * 16 * 4096;

  // The parameters of Llama 3 8B. With `lora` they are frozen, and q_proj has adapters of rank 16.
  static PythonModel llama_8b(bool lora) {
    PythonModel table{.reads_tokens = true};
    const auto add = [&](const std::string& module, std::vector<std::int64_t> shape) {
      table.rows.push_back({module + ".weight", std::move(shape),
                            lora ? job::ParameterKind::frozen : job::ParameterKind::trained});
    };
    add("model.embed_tokens", {128256, 4096});
    for (int i = 0; i < 32; ++i) {
      const std::string layer = fmt::format("model.layers.{}.", i);
      add(layer + "self_attn.q_proj", {4096, 4096});
      if (lora) {
        table.rows.push_back({layer + "self_attn.q_proj.lora_A.weight", {16, 4096}});
        table.rows.push_back({layer + "self_attn.q_proj.lora_B.weight", {4096, 16}});
      }
      add(layer + "self_attn.k_proj", {1024, 4096});
      add(layer + "self_attn.v_proj", {1024, 4096});
      add(layer + "self_attn.o_proj", {4096, 4096});
      add(layer + "mlp.gate_proj", {14336, 4096});
      add(layer + "mlp.up_proj", {14336, 4096});
      add(layer + "mlp.down_proj", {4096, 14336});
      add(layer + "input_layernorm", {4096});
      add(layer + "post_attention_layernorm", {4096});
    }
    add("model.norm", {4096});
    add("lm_head", {128256, 4096});
    return table;
  }

  static job::Config config(const std::vector<std::string>& overrides = {}) {
    return job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml", overrides).value();
  }
  static Result<std::string> dry_run(const job::Config&) {
    return R"({"selective": {"local": 1000, "resident": 2000, "sharded": 3000},
               "full": {"local": 100, "resident": 200, "sharded": 300}, "evaluation": 10})";
  }
  static Plan plan_table(const PythonModel& table, const job::Config& job, bool on_gpu = true) {
    const Device& device = on_gpu ? *find_product("H100") : devices().front();
    return make_plan(job, {describe_table(job, table), dry_run}, device, 1, false);
  }
};

TEST_F(PythonPlan, of_a_llama_agrees_with_that_of_the_built_in_one) {
  const Plan built_in = make_plan(config(), *find_product("H100"), 1, dry_run).value();
  const Plan python = plan_table(llama_8b(false), config());
  EXPECT_EQ(python.parameters, base);
  EXPECT_EQ(python.worker.gpu->recovery_peak, built_in.worker.gpu->recovery_peak);
  EXPECT_EQ(python.worker.buckets, built_in.worker.buckets);
  EXPECT_EQ(python.worker.sent_bytes, built_in.worker.sent_bytes);
}

// Frozen weights take two bytes each, and only adapters have a master copy and moments.
TEST_F(PythonPlan, counts_frozen_weights_once_in_the_compute_dtype) {
  for (const bool on_gpu : {false, true}) {
    const Memory sharded = plan_table(llama_8b(true), config(), on_gpu).worker.memory;
    EXPECT_EQ(sharded.weights, (2 * base + (on_gpu ? 4 : 6) * adapters) / 8);
    EXPECT_EQ(sharded.optimizer, 8 * adapters / 8);
    const Plan whole = plan_table(llama_8b(true), config({"cluster.share=update"}), on_gpu);
    EXPECT_NEAR(static_cast<double>(whole.worker.memory.weights), 2.0 * base, 4.0 * adapters);
  }
  EXPECT_THAT(to_text(plan_table(llama_8b(true), config())),
              testing::HasSubstr("8,034,455,552 parameters (4,194,304 trained)"));
}

TEST_F(PythonPlan, counts_python_in_a_compiled_worker_that_makes_batches) {
  PythonModel table = llama_8b(false);
  const auto program = [&] { return plan_table(table, config(), false).worker.memory.program; };
  const std::int64_t with_corpus = program();
  table.reads_tokens = false;
  EXPECT_EQ(program() - with_corpus, 300'000'000);
}

TEST_F(PythonPlan, follows_cluster_buckets) {
  EXPECT_EQ(
      plan_table(llama_8b(false), config({"cluster.buckets=['model.layers.*']"})).worker.buckets,
      32 + 3);
}

TEST_F(PythonPlan, says_where_its_activations_come_from) {
  PythonModel table = llama_8b(false);
  const auto source = [&] {
    return nlohmann::json::parse(to_json(plan_table(table, config(), false)))["activations_from"];
  };
  EXPECT_EQ(source(), "dry_run");
  table.has_hooks = true;
  EXPECT_EQ(source(), "estimate");
  table.reads_tokens = false;
  EXPECT_EQ(source(), "unknown");
  EXPECT_THAT(to_text(plan_table(table, config(), false)), testing::HasSubstr("not counted"));
}

}  // namespace
}  // namespace teson::plan

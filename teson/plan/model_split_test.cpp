#include "teson/plan/model_split.h"

#include <algorithm>

#include <gtest/gtest.h>

#include "teson/plan/plan_testing.h"

namespace teson::plan {
namespace {

job::Config job_with(const std::vector<std::string>& sets) {
  const auto config = job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml", sets);
  if (!config) throw std::runtime_error(config.error().message);
  return *config;
}

TEST(ModelSplit, the_head_counts_as_work_and_the_embedding_does_not) {
  const job::Config config = job_with({});
  const Model model = describe_llama(config, job::model_shape(config).value());
  const job::ParameterTable& shapes = model.parameters;
  const std::vector<int> stages = assign_stages(shapes, 4).value();
  // A block has 9 parameters. The head's 525 million weights are 2.4 blocks' worth, of 34.4.
  std::vector<std::ptrdiff_t> counts;
  for (int stage = 0; stage < 4; ++stage)
    counts.push_back(std::ranges::count(stages, stage));
  EXPECT_EQ(counts, (std::vector<std::ptrdiff_t>{1 + 8 * 9, 9 * 9, 9 * 9, 6 * 9 + 2}));
  EXPECT_NE(assign_stages(shapes, 33).error().message.find("32 blocks"), std::string::npos);
}

TEST(ModelSplit, adapters_follow_their_layers_and_an_odd_vocabulary_is_gathered) {
  const job::ParameterTable shapes{
      {"model.embed_tokens.weight", {101, 12}},    {"a.q_proj.base_layer.weight", {24, 12}},
      {"a.q_proj.lora_A.default.weight", {4, 12}}, {"a.q_proj.lora_B.default.weight", {24, 4}},
      {"a.o_proj.base_layer.weight", {12, 24}},    {"a.o_proj.base_layer.bias", {12}},
      {"a.o_proj.lora_A.default.weight", {4, 24}}, {"a.o_proj.lora_B.default.weight", {12, 4}}};
  job::Config config;
  config.cluster.tensor_parallel = 2;
  std::string found;
  const auto splits = split_tensors(config, llama_tensor_plan(), shapes, 6).value();
  for (const TensorSplit& split : splits)
    found += (split.is_planned ? "P" : "g") + std::to_string(split.dimension);
  EXPECT_EQ(found, "g1P0g0P0P1g0P1g0");

  config.cluster.tensor_parallel = 4;
  EXPECT_EQ(
      split_tensors(config, llama_tensor_plan(), shapes, 6).error().message,
      "cluster.tensor_parallel = 4 does not divide the model's 6 key/value heads; 1, 2, 3, 6 fit");
  EXPECT_NE(split_tensors(config, {}, shapes, 0).error().message.find("model.column_parallel"),
            std::string::npos);
  config.model.row_parallel = {"*.wo"};
  EXPECT_NE(split_tensors(config, {}, shapes, 0).error().message.find("\"*.wo\" matches no module"),
            std::string::npos);
}

TEST(ModelSplit, the_plan_has_the_state_traffic_and_bubble_of_the_formulas) {
  const Device& h100 = *find_product("H100");
  const WorkerPlan worker =
      make_plan(
          job_with({"cluster.replicas=1", "cluster.min_replicas=1", "cluster.shards=2",
                    "cluster.tensor_parallel=8", "cluster.pipeline_parallel=4", "batch.lanes=2",
                    "batch.microbatches=12", "batch.sequences=1", "train.recompute=selective"}),
          h100)
          .value()
          .worker;
  // The first stage is the largest: the embedding and 8 blocks.
  constexpr std::int64_t block = 218'112'000, embedding = 128'256 * 4096;
  EXPECT_EQ(worker.memory.optimizer, 8 * (embedding + 8 * block) / 8 / 2);
  constexpr std::int64_t activation = 8192 * 4096 * 2;
  EXPECT_EQ(worker.activation_bytes, 12 * ((8 * 10 + 1) * activation * 7 / 8 + 2 * activation / 8));
  // (stages - 1) / microbatches of the passes, which include their collectives.
  EXPECT_GT(worker.bubble_s, worker.compute_s * 3 / 12);
  EXPECT_LT(worker.bubble_s, (worker.compute_s + worker.exposed_communication_s) * 3 / 12);
}

TEST(ModelSplit, jobs_that_cannot_be_split_are_told_what_fits) {
  const auto error_of = [](const std::vector<std::string>& sets) {
    return job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml", sets).error().message;
  };
  for (const auto& [sets, words] : std::vector<std::pair<std::vector<std::string>, std::string>>{
           {{"cluster.tensor_parallel=3"}, "found 3; 1, 2, 4, 8 fit"},
           {{"cluster.tensor_parallel=4", "cluster.context_parallel=4"}, "found 4; 1, 2 fit"},
           {{"cluster.context_parallel=3"}, "a power of two"},
           {{"cluster.pipeline_parallel=33"}, "32 blocks"},
           {{"cluster.pipeline_parallel=2", "model.tied_head=true"}, "model.tied_head = false"},
           {{"cluster.pipeline_parallel=2", "train.engine=eager", "cluster.share=update"},
            "\"graph\""},
           {{"cluster.tensor_parallel=2", "cluster.shards=1", "optimizer.method=muon"}, "muon"}})
    EXPECT_NE(error_of(sets).find(words), std::string::npos) << error_of(sets);
}

}  // namespace
}  // namespace teson::plan

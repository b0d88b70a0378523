#include "teson/engine/parallel/model_split.h"

#include <string>
#include <vector>

#include <ATen/ops/empty.h>
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/engine/device/device_store.h"
#include "teson/engine/llama_engine.h"
#include "teson/engine/passes/bound_model.h"
#include "teson/graph/collectives.h"
#include "teson/graph/parallel/mesh_operators.h"

namespace teson::engine {
namespace {

// All that one rank exchanges for a microbatch, in order.
struct Schedule {
  std::vector<std::string> collectives;
  std::vector<std::int64_t> activations_in, activations_out, gradients_in, gradients_out;

  bool operator==(const Schedule&) const = default;
};

Schedule schedule_of(graph::StageGraphs stage, const std::optional<graph::Sharding>& sharding) {
  Schedule schedule;
  const auto note = [&](graph::Graph& graph) {
    if (sharding) graph::insert_collectives(graph, *sharding);
    for (const graph::Node& node : graph.nodes) {
      if (const auto& bucket = node.collective)
        schedule.collectives.push_back(
            fmt::format("{} {} {}", node.name(), bucket->begin, bucket->end));
      if (!graph::communicates(node)) continue;
      schedule.collectives.push_back(fmt::format("{} {} {}", node.name(),
                                                 static_cast<int>(graph::axis_of(node)),
                                                 graph::to_string(graph.at(node.results[0]))));
    }
  };
  if (stage.forward) note(*stage.forward);
  note(stage.backward);
  const auto sizes = [](const std::vector<graph::StageTransfers::Range>& ranges) {
    std::vector<std::int64_t> bytes(ranges.size());
    std::ranges::transform(ranges, bytes.begin(), &graph::StageTransfers::Range::bytes);
    return bytes;
  };
  schedule.activations_in = sizes(stage.transfers.activations_in);
  schedule.activations_out = sizes(stage.transfers.activations_out);
  schedule.gradients_in = sizes(stage.transfers.gradients_in);
  schedule.gradients_out = sizes(stage.transfers.gradients_out);
  return schedule;
}

// Shards and replicas run the same graph, so these are the graphs of all ranks.
void expect_matching_ranks(std::vector<std::string> sets) {
  sets.insert(sets.begin(), "cluster.share=weights");  // It has the most collectives.
  const job::Config config =
      job::load_config(TESON_SOURCE_DIR "/configs/llama3_405b.toml", sets).value();
  const job::ClusterSection& cluster = config.cluster;
  const job::ModelShape shape = job::model_shape(config).value();
  const std::int64_t length = config.batch.sequence_length;
  const auto [captured, whole, tensor_plan] =
      capture_model({.compute = job::Compute::bf16},
                    llama_definition(shape, {.for_gpu = true}).value(),
                    at::empty({1, length + 1}, at::kLong), /*training=*/true, graph::Target::gpu)
          .value();
  const ModelSplit split = ModelSplit::create(config, tensor_plan, whole).value();
  const int ranks = cluster.context_parallel * cluster.tensor_parallel;
  std::vector<Schedule> first;
  for (int rank = 0; rank < ranks; ++rank) {
    const int tensor = rank % cluster.tensor_parallel;
    const auto layers =
        split.split_layers(captured, rank / cluster.tensor_parallel, tensor).value();
    std::vector<Schedule> stages;
    for (int stage = 0; stage < cluster.pipeline_parallel; ++stage) {
      const auto own = split.part(stage, tensor);
      stages.push_back(schedule_of(split.compile_stage(layers, stage, *own, config.train).value(),
                                   sharding_of(config, *own)));
    }
    if (rank == 0) first = stages;
    EXPECT_TRUE(stages == first) << "rank " << rank;
  }
  // Only the rank's rows of the residual stream cross, in bf16.
  const std::vector<std::int64_t> residual{2 * length * shape.dimension / ranks};
  for (std::size_t stage = 0; stage < first.size(); ++stage) {
    const Schedule& own = first[stage];
    fmt::print("stage {}: {} collectives\n", stage, own.collectives.size());
    EXPECT_GT(std::ssize(own.collectives), 8 * (shape.layers / cluster.pipeline_parallel - 2));
    for (const auto* ranges : {&own.activations_in, &own.gradients_out})
      EXPECT_EQ(*ranges, stage > 0 ? residual : std::vector<std::int64_t>());
    for (const auto* ranges : {&own.activations_out, &own.gradients_in})
      EXPECT_EQ(*ranges, stage + 1 < first.size() ? residual : std::vector<std::int64_t>());
  }
}

TEST(ModelSplit, DISABLED_the_collectives_of_all_ranks_match_at_the_width_of_405b) {
  expect_matching_ranks({"model.layers=6", "cluster.tensor_parallel=2",
                         "cluster.context_parallel=2", "cluster.pipeline_parallel=2"});
}

TEST(ModelSplit, DISABLED_the_collectives_of_all_ranks_of_the_shipped_405b_job_match) {
  expect_matching_ranks({"train.recompute=full"});
}

}  // namespace
}  // namespace teson::engine

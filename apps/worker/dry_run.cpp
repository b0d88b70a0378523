#include "apps/worker/dry_run.h"

#include <algorithm>
#include <map>
#include <set>
#include <tuple>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/worker/captured_llama.h"
#include "teson/base/file_exists.h"
#include "teson/engine/device/device_store.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/engine/parallel/model_split.h"
#include "teson/graph/collectives.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/gpu/save_in_shard.h"
#include "teson/graph/passes.h"
#include "teson/model/flash_attention.h"
#include "teson/plan/blocks.h"
#include "teson/plan/model_split.h"

namespace teson::apps {
namespace {

Result<engine::CapturedModel> capture_pass(const job::Config& config, const std::string& folder,
                                           bool training) {
  if (folder.empty()) return capture_llama(config, graph::Target::gpu, training);
  return engine::capture_exported(config, folder, training);
}

struct StageNeeds {
  std::int64_t running_bytes = 0;
  std::int64_t saved_bytes = 0;  // of a pipeline's microbatches in flight
  plan::PassWork work;
  std::int64_t in_shard = 0;
};

// The two halves of a stage share an arena if the backward one's is large enough.
StageNeeds needs_of(graph::StageGraphs& rank, int in_flight,
                    const std::optional<graph::Sharding>& sharding) {
  std::int64_t in_shard = 0;
  const auto run = [&](graph::Graph& graph) {
    if (!sharding) return graph::dry_run(graph);
    // A stage has the whole model's values, which are slow to copy. The slots that are added to
    // them here take no memory once their nodes are gone.
    std::vector<graph::Node> nodes = graph.nodes;
    graph::insert_collectives(graph, *sharding);
    std::vector<graph::Storage> storages = graph.storages;
    in_shard = graph::gpu::save_in_shard(graph, *sharding);
    graph::DryRun found = graph::dry_run(graph);
    graph.nodes = std::move(nodes);
    graph.storages = std::move(storages);
    return found;
  };
  graph::DryRun backward = run(rank.backward);
  const graph::DryRun forward = rank.forward ? run(*rank.forward) : graph::DryRun();
  return {backward.arena_bytes +
              (forward.arena_bytes > backward.arena_bytes ? forward.arena_bytes : 0) +
              std::max(forward.allocated_bytes, backward.allocated_bytes) + forward.constant_bytes +
              backward.constant_bytes,
          in_flight * rank.transfers.saved_bytes, backward.work += forward.work, in_shard};
}

// Only a GPU's evaluator is planned. A Python model may have nothing to evaluate.
Result<std::int64_t> evaluation_bytes(const job::Config& config, const std::string& folder) {
  if (!folder.empty() &&
      (config.train.device != job::DeviceKind::cuda || !file_exists(folder + "/evaluation.json")))
    return 0;
  TESON_TRY(auto forward, capture_pass(config, folder, /*training=*/false));
  TESON_TRY_VOID(engine::optimize(forward.graph, config.train));
  graph::insert_collectives(forward.graph, train::streaming_of(*forward.model));
  return graph::dry_run(forward.graph).bytes();
}

struct StageRun {
  std::map<std::string, StageNeeds> by_sharding;
  std::vector<std::string> blocks;
  std::map<std::string, std::int64_t> saved_by_block;
};

StageRun run_stage(job::Config config, int stage, graph::StageGraphs& graphs,
                   const train::Model& model) {
  const int in_flight =
      std::min(config.cluster.pipeline_parallel - stage, config.batch.microbatches);
  const graph::Graph& forward = graphs.forward ? *graphs.forward : graphs.backward;
  StageRun run{{}, graph::blocks_with_weights(forward), graph::saved_bytes_by_block(forward)};
  const int several = std::max(2, config.cluster.sharding_degree());
  config.cluster.context_parallel = 1;
  for (const auto& [name, share, shards] : {std::tuple("local", job::Share::update, 1),
                                            std::tuple("resident", job::Share::update, several),
                                            std::tuple("sharded", job::Share::weights, several)}) {
    config.cluster.share = share;
    config.cluster.shards = shards;
    run.by_sharding[name] = needs_of(graphs, in_flight, engine::sharding_of(config, model));
  }
  return run;
}

struct StageRuns {
  StageRun selective, full;

  // Of the bytes that full recomputation does not save, the share of the first so many blocks.
  double share_of(std::size_t count) {
    double first = 0, all = 0;
    for (std::size_t i = 0; i < selective.blocks.size(); ++i) {
      const std::string& block = selective.blocks[i];
      const auto bytes = selective.saved_by_block[block] - full.saved_by_block[block];
      all += std::max(0.0, static_cast<double>(bytes));
      if (i < count) first = all;
    }
    return all > 0 ? first / all : 1;
  }
};

// Notes the most that any stage needs, from selective (`share` = 0) to full recomputation (1). The
// peak is a convex function of that share, so interpolation gives an upper bound. But even one
// recomputed block needs all of its working memory.
void note_stage(const StageRuns& stage, double share, nlohmann::json& found) {
  if (found.is_null()) found = nlohmann::json::object();
  for (const auto& [name, from] : stage.selective.by_sharding) {
    const StageNeeds& to = stage.full.by_sharding.at(name);
    const std::int64_t running =
        std::max(plan::interpolate(from.running_bytes, to.running_bytes, share),
                 share > 0 ? to.running_bytes : 0);
    found[name] = std::max(found.value(name, std::int64_t{0}),
                           running + plan::interpolate(from.saved_bytes, to.saved_bytes, share));
    found["in_shard"] = plan::interpolate(from.in_shard, to.in_shard, share);
    const auto work = [&, least = from.work](auto count) {
      return plan::interpolate(least.*count, to.work.*count, share);
    };
    if (work(&plan::PassWork::matmul_flops) < found.value("matmul_flops", 0.0)) continue;
    found.update({{"launches", work(&plan::PassWork::launches)},
                  {"matmul_flops", work(&plan::PassWork::matmul_flops)},
                  {"attention_flops", work(&plan::PassWork::attention_flops)},
                  {"bf16_gradients", from.work.bf16_gradients},
                  {"pointwise_bytes", work(&plan::PassWork::pointwise_bytes)}});
  }
}

// Has an entry for each value of train.recompute.
nlohmann::json needs_by_recompute(std::vector<StageRuns> stages) {
  std::size_t blocks = 0;
  for (const StageRuns& stage : stages)
    blocks = std::max(blocks, stage.selective.blocks.size());
  nlohmann::json found;
  for (StageRuns& stage : stages) {
    note_stage(stage, 0, found["selective"]);
    note_stage(stage, 1, found["full"]);
    for (std::size_t count = 1; count < blocks; ++count)
      note_stage(stage, stage.share_of(count), found[std::to_string(count)]);
  }
  return found;
}

// A stage between the first and the last is left out if an earlier one of them is as large, since
// that has more microbatches in flight.
Result<std::vector<int>> stages_to_run(const job::ParameterTable& parameters, int stages) {
  TESON_TRY(const std::vector<int> stage_of, plan::assign_stages(parameters, stages));
  std::map<int, std::int64_t> elements;
  for (std::size_t i = 0; i < parameters.size(); ++i)
    elements[stage_of[i]] += parameters[i].elements;
  std::vector<int> chosen;
  std::set<std::int64_t> seen;
  for (int stage = 0; stage < stages; ++stage) {
    if (stage == 0 || stage + 1 == stages || seen.insert(elements[stage]).second)
      chosen.push_back(stage);
  }
  return chosen;
}

Result<nlohmann::json> training_needs(job::Config config, const std::string& folder) {
  TESON_TRY(auto model, capture_pass(config, folder, /*training=*/true));
  std::optional<engine::ModelSplit> split;
  std::vector<int> stages{0};
  if (config.cluster.workers_per_lane() > 1) {
    TESON_TRY(split, engine::ModelSplit::create(config, model.tensor_plan, model.model,
                                                graph::key_value_heads(model.graph)));
    TESON_TRY(model.graph, split->split_layers(std::move(model.graph), 0, 0));
    TESON_TRY(stages, stages_to_run(model.model->parameters(), config.cluster.pipeline_parallel));
  }
  std::vector<StageRuns> runs;
  for (const int stage : stages) {
    const std::shared_ptr<const train::Model> own = split ? split->part(stage, 0) : model.model;
    const auto run_with = [&](job::Recompute recompute) -> Result<StageRun> {
      config.train.recompute = recompute;
      graph::StageGraphs graphs;
      if (split) {
        TESON_TRY(graphs, split->compile_stage(model.graph, stage, *own, config.train));
      } else {
        graphs.backward = model.graph;
        TESON_TRY_VOID(engine::optimize(graphs.backward, config.train));
      }
      engine::write_gradients(graphs.backward, config.batch.microbatches);
      return run_stage(config, stage, graphs, *own);
    };
    StageRuns& both = runs.emplace_back();
    TESON_TRY(both.selective, run_with(job::Recompute::selective));
    TESON_TRY(both.full, run_with(job::Recompute::full));
  }
  return needs_by_recompute(std::move(runs));
}

}  // namespace

Result<void> print_dry_run(const std::string& config_text, const std::string& folder) {
  TESON_TRY(const auto config, job::parse_config(config_text, "the configuration"));
  TESON_TRY(auto found, training_needs(config, folder));
  TESON_TRY(found["evaluation"], evaluation_bytes(config, folder));
  fmt::print("{}\n", found.dump());
  return {};
}

Result<void> print_operators() {
  const auto of_attention = model::flash_attention_operators();
  std::set<std::string> operators(of_attention.begin(), of_attention.end());
  operators.insert("aten::_foreach_copy_");  // of the reduce-scatter in bf16
  for (const char* compute : {"fp32", "bf16"}) {
    // The two models have all options between them, and one has a chunked loss.
    for (const bool packed : {false, true}) {
      const std::string text = fmt::format(
          "model = {{attention_bias = {0}, query_key_norm = {3}, tied_head = {0}, "
          "vocabulary = 32000}}\ndata.document_masking = {0}\nbatch.sequences = {1}\n"
          "train.compute = '{2}'",
          packed, packed ? 64 : 1, compute, !packed);
      TESON_TRY(const auto config, job::parse_config(text, "the configuration"));
      TESON_TRY(auto captured, capture_llama(config, graph::Target::gpu, /*training=*/true));
      for (const bool fused : {false, true}) {
        graph::Graph graph = captured.graph;
        TESON_TRY_VOID(graph::run_passes(graph, engine::passes_left_out({.fused_kernels = fused})));
        operators.merge(graph::dry_run(graph).operators);
      }
    }
  }
  if (operators.erase("teson::addmm_") > 0) operators.insert("aten::addmm.dtype_out");
  for (const std::string& name : operators) {
    if (!name.starts_with("teson::flash_attention")) fmt::print("{}\n", name);
  }
  return {};
}

}  // namespace teson::apps

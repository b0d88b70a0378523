#include "apps/worker/dry_run.h"

#include <filesystem>
#include <set>
#include <tuple>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/worker/captured_llama.h"
#include "apps/worker/exit_status.h"
#include "teson/engine/device/device_graph.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/engine/graph_engine.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/passes.h"
#include "teson/model/flash_attention.h"

namespace teson::apps {
namespace {

std::int64_t pass_bytes(graph::Graph graph, const std::optional<graph::Sharding>& sharding) {
  if (sharding) graph::insert_collectives(graph, *sharding);
  return graph::dry_run(graph).bytes();
}

struct DryRunPass {
  graph::Graph graph;
  train::FlatLayout layout, frozen;
};

Result<DryRunPass> capture_pass(const job::Config& config, const std::string& folder,
                                bool training) {
  if (folder.empty()) {
    TESON_TRY(auto llama, capture_llama(config, graph::Target::gpu, training));
    return DryRunPass{std::move(llama.graph), std::move(llama.layout), {}};
  }
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  TESON_TRY(auto exported,
            engine::capture_exported(config, folder,
                                     on_gpu ? graph::Target::gpu : graph::Target::cpu, training));
  return DryRunPass{std::move(exported.graph), exported.parameters->layout(),
                    exported.parameters->frozen_layout()};
}

// Only a GPU's evaluator is planned. A Python model may have nothing to evaluate.
Result<std::int64_t> evaluation_bytes(const job::Config& config, const std::string& folder) {
  std::error_code code;
  if (!folder.empty() && (config.train.device != job::DeviceKind::cuda ||
                          !std::filesystem::exists(folder + "/evaluation.json", code)))
    return 0;
  TESON_TRY(auto forward, capture_pass(config, folder, /*training=*/false));
  TESON_TRY_VOID(graph::run_passes(forward.graph));
  return pass_bytes(std::move(forward.graph), engine::streaming_of(forward.layout, forward.frozen));
}

Result<void> print_dry_run(const std::string& config_text, const std::string& folder) {
  TESON_TRY(auto config, job::parse_config(config_text, "the configuration"));
  TESON_TRY(const auto training, capture_pass(config, folder, /*training=*/true));
  nlohmann::json found;
  for (const job::Recompute recompute : {job::Recompute::selective, job::Recompute::full}) {
    config.train.recompute = recompute;
    graph::Graph graph = training.graph;
    TESON_TRY_VOID(graph::run_passes(graph, engine::passes_left_out(config.train)));
    // The graph is the same for any number of shards above one.
    for (const auto& [name, share, shards] :
         {std::tuple("local", job::Share::update, 1), std::tuple("resident", job::Share::update, 2),
          std::tuple("sharded", job::Share::weights, 2)}) {
      job::Config mesh = config;
      mesh.cluster.share = share;
      mesh.cluster.shards = shards;
      found[std::string(job::to_string(recompute))][name] =
          pass_bytes(graph, engine::sharding_of(mesh, training.layout, training.frozen));
    }
  }
  TESON_TRY(found["evaluation"], evaluation_bytes(config, folder));
  fmt::print("{}\n", found.dump());
  return {};
}

Result<void> print_operators() {
  const auto of_attention = model::flash_attention_operators();
  std::set<std::string> operators(of_attention.begin(), of_attention.end());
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
      TESON_TRY_VOID(graph::run_passes(captured.graph));
      operators.merge(graph::dry_run(captured.graph).operators);
    }
  }
  for (const std::string& name : operators) {
    if (!name.starts_with("teson::flash_attention")) fmt::print("{}\n", name);
  }
  return {};
}

}  // namespace

int run_dry_run(const std::string& config_text, const std::string& folder) {
  return exit_status(print_dry_run(config_text, folder));
}

int run_operators() {
  return exit_status(print_operators());
}

}  // namespace teson::apps

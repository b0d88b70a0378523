#include "apps/worker/graph.h"

#include <algorithm>
#include <iterator>
#include <sstream>
#include <string>
#include <vector>

#include <fmt/format.h>

#include "apps/worker/captured_llama.h"
#include "apps/worker/exit_status.h"
#include "teson/base/error.h"
#include "teson/engine/device/device_store.h"
#include "teson/engine/parallel/model_split.h"
#include "teson/graph/collectives.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/gpu/save_in_shard.h"
#include "teson/graph/passes.h"
#include "teson/job/config.h"
#include "teson/job/recompute.h"

namespace teson::apps {
namespace {

std::vector<std::string> split(const std::string& text) {
  std::vector<std::string> parts;
  std::istringstream stream(text);
  for (std::string part; std::getline(stream, part, ',');)
    parts.push_back(part);
  return parts;
}

Result<void> print_graph(const std::vector<std::string>& arguments) {
  const std::string& module = arguments[1];
  TESON_TRY(auto config, job::parse_config(arguments[0], "the configuration"));
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  config.train.compute = job::choose_compute(config.train.compute, on_gpu);
  TESON_TRY(auto captured,
            capture_llama(config, on_gpu ? graph::Target::gpu : graph::Target::cpu, true));
  graph::Graph& graph = captured.graph;
  // It shows the first rank's part of the layers of all stages.
  config.cluster.pipeline_parallel = 1;
  if (config.cluster.workers_per_lane() > 1) {
    TESON_TRY(const auto split,
              engine::ModelSplit::create(config, captured.tensor_plan, captured.model));
    TESON_TRY(graph, split.split_layers(std::move(graph), 0, 0));
  }
  const std::int64_t rows = config.batch.sequences, length = config.batch.sequence_length;
  const std::string before = graph::to_string(graph, module);
  if (before.empty())
    return fail(ErrorKind::invalid,
                fmt::format("no module is called '{}'; one is 'model.layers.0.mlp'", module));
  fmt::print("One lane: {} × {} tokens in {}, {} calls. Views are free.\n\n{}\n", rows, length,
             job::to_string(config.train.compute), graph::count_calls(graph), before);
  std::vector<std::string> without = split(arguments[2]);
  std::ranges::move(engine::passes_left_out(config.train), std::back_inserter(without));
  TESON_TRY(const auto reports,
            graph::run_passes(graph, without, job::recomputed_blocks(config.train.recompute)));
  for (const graph::PassReport& report : reports) {
    fmt::print("After the pass {} ({:.1f} ms): {} calls.\n", report.name, report.milliseconds,
               report.nodes);
  }
  const auto sharding = engine::sharding_of(config, *captured.model);
  engine::write_gradients(graph, config.batch.microbatches);
  if (on_gpu && sharding) {
    graph::insert_collectives(graph, *sharding);
    graph::gpu::save_in_shard(graph, *sharding);
  }
  fmt::print("Planned memory: {:.1f} MB.\n\n{}",
             1e-6 * static_cast<double>(graph::dry_run(graph).arena_bytes),
             graph::to_string(graph, module));
  return {};
}

}  // namespace

int run_graph(const std::vector<std::string>& arguments) {
  if (arguments.size() < 3) {
    fmt::print(stderr, "teson-worker graph is started by `teson graph`.\n");
    return 2;
  }
  return exit_status(print_graph(arguments));
}

}  // namespace teson::apps

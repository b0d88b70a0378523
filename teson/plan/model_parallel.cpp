#include "teson/plan/model_parallel.h"

#include <algorithm>
#include <numeric>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/base/module_name.h"
#include "teson/job/recompute.h"
#include "teson/plan/memory.h"
#include "teson/plan/model_split.h"

namespace teson::plan {
namespace {

constexpr double collective_s = 15e-6;  // assumed

// `blocks`: the parameters of each stage's blocks.
Operations slowest_stage(const Operations& all, const std::vector<double>& blocks, double ranks) {
  const double total = std::accumulate(blocks.begin(), blocks.end(), 0.0);
  Operations slowest;
  for (std::size_t stage = 0; stage < blocks.size(); ++stage) {
    const Operations own{all.blocks * (total > 0 ? blocks[stage] / total : 1) / ranks,
                         stage + 1 == blocks.size() ? all.head / ranks : 0};
    if (own.total() > slowest.total()) slowest = own;
  }
  if (slowest.total() > 0)
    slowest.backward = all.backward * slowest.total() / (all.blocks + all.head);
  return slowest;
}

}  // namespace

Model worker_model(const Model& whole, const job::Config& config) {
  const job::ClusterSection& cluster = config.cluster;
  if (cluster.workers_per_lane() == 1) return whole;
  // A model that cannot be cut is refused elsewhere.
  const std::vector<int> stages = assign_stages(whole.parameters, cluster.pipeline_parallel)
                                      .value_or(std::vector<int>(whole.parameters.size()));
  std::vector<double> all(static_cast<std::size_t>(stages.back()) + 1), in_blocks(all.size());
  for (std::size_t i = 0; i < stages.size(); ++i) {
    const auto elements = static_cast<double>(whole.parameters[i].elements);
    all[static_cast<std::size_t>(stages[i])] += elements;
    if (!block_of(whole.parameters[i].name).empty())
      in_blocks[static_cast<std::size_t>(stages[i])] += elements;
  }
  const auto largest = std::ranges::max_element(all) - all.begin();
  const std::int64_t tensor = cluster.tensor_parallel, ranks = tensor * cluster.context_parallel;
  // The first stage keeps the activations of so many microbatches.
  const std::int64_t kept = std::min(cluster.pipeline_parallel, config.batch.microbatches);
  Model own{.operations = slowest_stage(whole.operations, in_blocks, static_cast<double>(ranks)),
            .constant_bytes = whole.constant_bytes,
            .vocabulary = whole.vocabulary / tensor,
            .dimension = whole.dimension,
            .tied_head = whole.tied_head,
            .block_width = ceil_div(whole.block_width, ranks),
            .all_widths = whole.all_widths * kept / cluster.pipeline_parallel / ranks,
            .blocks = ceil_div(whole.blocks * kept / cluster.pipeline_parallel, ranks),
            .runs_python = whole.runs_python};
  for (std::size_t i = 0; i < stages.size(); ++i) {
    if (stages[i] != largest) continue;
    job::Parameter parameter = whole.parameters[i];
    parameter.elements = ceil_div(parameter.elements, tensor);
    own.add(std::move(parameter));
  }
  return own;
}

ActivationTraffic activation_traffic(const Model& whole, const job::Config& config,
                                     const Device& device, int ranks_per_node) {
  const job::ClusterSection& cluster = config.cluster;
  const double tensor = cluster.tensor_parallel, context = cluster.context_parallel;
  const double blocks = static_cast<double>(whole.blocks) / cluster.pipeline_parallel;
  const double again = job::recomputed_share(config.train.recompute, blocks);
  const double column = static_cast<double>(compute_bytes(config)) * config.batch.sequences *
                        config.batch.sequence_length / context;
  const auto hidden = static_cast<double>(whole.dimension);
  ActivationTraffic traffic;
  const auto add = [&](double count, double bytes, int ranks) {
    if (bytes == 0) return;
    const bool is_inside = ranks <= ranks_per_node;
    traffic.bytes += count * bytes;
    traffic.intra_node_bytes += is_inside ? count * bytes : 0;
    traffic.seconds +=
        count * (collective_s + bytes / (is_inside ? device.node_rate() : device.network_rate()));
  };
  // A block has two all-gathers and two reduce-scatters in each direction, and repeats two or three
  // of them in the backward pass. Embedding and head have two each.
  add(blocks * (10 + again) + 4.0 / cluster.pipeline_parallel,
      column * hidden * (tensor - 1) / tensor, 1);
  // Queries, keys, values and output, or their gradients.
  const auto& llama = whole.llama;
  const double heads =
      llama ? static_cast<double>((llama->heads + llama->kv_heads) * llama->head_size()) / 2
            : hidden;
  add(4 * blocks * (2 + again), column * heads / tensor * (context - 1) / context,
      cluster.tensor_parallel * cluster.context_parallel);
  add(std::min(2, cluster.pipeline_parallel - 1),
      cluster.pipeline_parallel > 1 ? column * hidden / tensor : 0, cluster.workers_per_replica());
  return traffic;
}

}  // namespace teson::plan

#include "teson/plan/experts.h"

#include <algorithm>
#include <map>
#include <string_view>

#include "teson/plan/blocks.h"
#include "teson/plan/memory.h"

namespace teson::plan {
namespace {

// A layer's fused experts. Sizes are in elements.
struct ExpertLayer {
  std::int64_t parameters = 0, trained = 0, active = 0;
  std::int64_t routed = 0;  // that a token sends to its experts
};

std::map<std::string_view, ExpertLayer> expert_layers(const Model& model) {
  std::map<std::string_view, ExpertLayer> layers;
  for (const job::Parameter& each : model.parameters) {
    if (each.experts_per_token == 0) continue;
    ExpertLayer& layer = layers[std::string_view(each.name).substr(0, each.name.rfind('.'))];
    layer.parameters += each.elements;
    layer.trained += each.is_frozen() ? 0 : each.elements;
    layer.active += active_elements(each);
    layer.routed = each.experts_per_token * model.dimension;
  }
  return layers;
}

}  // namespace

ExpertCost expert_cost(const job::Config& config, const Model& model, const Device& device,
                       int waves, int ranks_per_node) {
  const double passes = static_cast<double>(waves) * config.batch.microbatches;
  const double tokens = passes * config.batch.sequences * config.batch.sequence_length;
  const int degree = config.cluster.expert_parallel.value_or(1), shards = config.cluster.shards;
  const auto width = static_cast<double>(weight_bytes(config, model));
  const double forwards = 1 + recomputed_share(config, model.parameters);
  ExpertCost cost;
  for (const auto& [name, layer] : expert_layers(model)) {
    const auto trained = static_cast<double>(layer.trained);
    // It is written, and read to be added in fp32.
    cost.gradient_bytes += passes * trained * (2 * width + master_bytes);
    if (degree == 1) continue;
    cost.recomputed_flops += 2 * tokens * static_cast<double>(layer.active);
    // There and back. The backward pass sends the tokens again, with their outputs' gradient.
    cost.token_bytes += (2 * forwards + 3) * tokens * width * static_cast<double>(layer.routed) *
                        (degree - 1) / degree;
    if (shards == degree) continue;
    cost.weight_bytes += ((forwards + 1) * passes * width * static_cast<double>(layer.parameters) +
                          waves * master_bytes * trained) /
                         degree;
  }
  const auto near = [&](int ranks) {
    return (std::min(ranks, ranks_per_node) - 1.0) / std::max(ranks - 1, 1);
  };
  cost.intra_node_bytes = near(degree) * cost.token_bytes + near(shards) * cost.weight_bytes;
  cost.exposed_s =
      (cost.token_bytes + cost.weight_bytes - cost.intra_node_bytes) / device.network_rate();
  if (device.is_gpu()) cost.exposed_s += cost.intra_node_bytes / device.node_rate();
  return cost;
}

std::int64_t expert_working_bytes(const job::Config& config, const Model& model) {
  if (!config.cluster.moves_tokens()) return 0;
  const std::int64_t tokens = std::int64_t{config.batch.sequences} * config.batch.sequence_length;
  const std::int64_t width = weight_bytes(config, model);
  const int degree = *config.cluster.expert_parallel;
  std::int64_t most = 0;
  for (const auto& [name, layer] : expert_layers(model)) {
    // Its slice of the weights, of each lane's gradient and of two sums; tokens in and out.
    const std::int64_t slices =
        (width * layer.parameters + 2 * master_bytes * layer.trained) / degree;
    // Without cluster.prefetch_mb, as much is prefetched as the largest of its buckets has.
    const std::int64_t prefetched = config.cluster.prefetch_mb ? 0 : layer.parameters;
    most =
        std::max(most, slices + width * (layer.trained + prefetched + 3 * tokens * layer.routed));
  }
  return most;
}

std::vector<int> expert_degrees(const job::Config& config, const Model& model) {
  std::vector<int> degrees;
  for (int degree = 1; degree <= config.cluster.shards; degree *= 2) {
    const auto divides = [&](const job::Parameter& each) {
      return each.experts_per_token == 0 || each.shape.front() % degree == 0;
    };
    if (model.has_experts && std::ranges::all_of(model.parameters, divides))
      degrees.push_back(degree);
  }
  return degrees;
}

}  // namespace teson::plan

#include "teson/job/parallel_rules.h"

#include <bit>
#include <cstdint>
#include <numeric>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/job/model_kind.h"

namespace teson::job {
namespace {

constexpr std::int64_t workers_per_replica_max = 16384, workers_max = 1 << 24;

std::vector<int> degrees_dividing(std::int64_t size, bool powers_of_two) {
  std::vector<int> degrees;
  for (int degree = 1; degree <= 64; degree += powers_of_two ? degree : 1)
    if (size % degree == 0) degrees.push_back(degree);
  return degrees;
}

std::vector<ConfigProblem> check_llama_degrees(const Config& config, const ModelShape& shape) {
  const ClusterSection& cluster = config.cluster;
  const std::int64_t common =
      std::gcd(std::gcd(shape.kv_heads, shape.feed_forward),
               std::gcd(shape.dimension, shape.query_key_norm ? shape.head_size() : 0));
  if (common % cluster.tensor_parallel != 0) {
    const auto head =
        shape.query_key_norm ? fmt::format(", head_size = {}", shape.head_size()) : "";
    return {
        {{"cluster.tensor_parallel"},
         fmt::format("expected a divisor of the model's {} key/value heads and of its widths "
                     "(hidden = {}, feed_forward = {}{}), found {}; {} fit",
                     shape.kv_heads, shape.dimension, shape.feed_forward, head,
                     cluster.tensor_parallel, fmt::join(degrees_dividing(common, false), ", "))}};
  }
  const std::int64_t heads = shape.kv_heads / cluster.tensor_parallel;
  const std::int64_t length = config.batch.sequence_length;
  if (std::gcd(heads, length) % cluster.context_parallel != 0) {
    return {{{"cluster.context_parallel"},
             fmt::format("expected a divisor of batch.sequence_length = {} and of the {} key/value "
                         "heads of a tensor-parallel rank, found {}; {} fit",
                         length, heads, cluster.context_parallel,
                         fmt::join(degrees_dividing(std::gcd(heads, length), true), ", "))}};
  }
  if (cluster.pipeline_parallel > shape.layers) {
    return {{{"cluster.pipeline_parallel"},
             fmt::format("expected at most one stage for each of the model's {} blocks, found {}",
                         shape.layers, cluster.pipeline_parallel)}};
  }
  if (cluster.pipeline_parallel == 1 || !shape.tied_head) return {};
  return {{{"cluster.pipeline_parallel", "model.tied_head"},
           fmt::format("expected 1 for a model whose head is tied to its embedding, found {}. {}",
                       cluster.pipeline_parallel,
                       config.train.init_from.empty()
                           ? "Set model.tied_head = false for a new model, or use cluster.shards"
                           : "Use cluster.shards or cluster.tensor_parallel instead")}};
}

}  // namespace

std::string model_parallel_key(const ClusterSection& cluster) {
  if (cluster.tensor_parallel > 1) return "cluster.tensor_parallel";
  if (cluster.context_parallel > 1) return "cluster.context_parallel";
  return cluster.pipeline_parallel > 1 ? "cluster.pipeline_parallel" : "";
}

std::string replica_text(const ClusterSection& cluster) {
  std::string text = fmt::format("{}", cluster.shards);
  if (cluster.workers_per_lane() > 1) text += cluster.shards == 1 ? " shard" : " shards";
  for (const auto& [name, degree] : {std::pair("tensor", cluster.tensor_parallel),
                                     std::pair("context", cluster.context_parallel),
                                     std::pair("pipeline", cluster.pipeline_parallel)})
    if (degree > 1) text += fmt::format(" × {} {}", degree, name);
  return text;
}

std::string rank_text(const ClusterSection& cluster, int rank) {
  std::string text;
  for (const auto& [name, degree] :
       {std::pair("tensor", cluster.tensor_parallel),
        std::pair("context", cluster.context_parallel), std::pair("shard", cluster.shards),
        std::pair("stage", cluster.pipeline_parallel)}) {
    if (degree > 1) text = fmt::format(" {} {}{}", name, rank % degree, text);
    rank /= degree;
  }
  return text;
}

std::string experts_key(const Config& config) {
  if (config.cluster.expert_parallel) return "cluster.expert_parallel";
  return config.train.router_bias_rate > 0 ? "train.router_bias_rate" : "";
}

std::vector<ConfigProblem> check_experts(const Config& config) {
  const ClusterSection& cluster = config.cluster;
  const std::string key = experts_key(config);
  if (key.empty()) return {};
  if (const int degree = cluster.expert_parallel.value_or(1); cluster.shards % degree != 0) {
    std::vector<int> fitting;
    for (int each = 1; each <= cluster.shards; each *= 2)
      fitting.push_back(each);
    return {{{key, "cluster.shards"},
             fmt::format("expected a divisor of cluster.shards = {}, found {}; {} fit{}",
                         cluster.shards, degree, fmt::join(fitting, ", "),
                         fitting.size() == 1 ? "s, unless you raise cluster.shards" : "")}};
  }
  const ModelKind kind = model_kind(config);
  if (kind == ModelKind::cpp_module ||
      (kind == ModelKind::built_in && config.train.init_from.empty())) {
    return {{{key},
             "needs a mixture of experts from transformers, in train.init_from or in a Python "
             "model.module"}};
  }
  if (const std::string split = model_parallel_key(cluster); !split.empty())
    return {{{key, split}, fmt::format("cannot be combined with {}; leave one out", split)}};
  if (kind == ModelKind::script || !cluster.moves_tokens() || cluster.share == Share::weights)
    return {};
  return {{{key, "cluster.share"}, R"(needs cluster.share = "weights")"}};
}

std::vector<ConfigProblem> check_model_parallelism(const Config& config) {
  const ClusterSection& cluster = config.cluster;
  const std::string key = model_parallel_key(cluster);
  if (key.empty()) return {};
  const std::int64_t workers = std::int64_t{cluster.shards} * cluster.workers_per_lane();
  if (workers > workers_per_replica_max || workers * cluster.replicas > workers_max) {
    return {
        {{key, "cluster.shards"},
         fmt::format("expected at most {} workers in a replica and {} in all, found {} and {}",
                     workers_per_replica_max, workers_max, workers, workers * cluster.replicas)}};
  }
  if (!std::has_single_bit(static_cast<unsigned>(cluster.context_parallel))) {
    return {{{"cluster.context_parallel"},
             fmt::format("expected a power of two, found {}", cluster.context_parallel)}};
  }
  // The shape of a pretrained model is not known yet.
  if (!is_built_in(config) || (!config.train.init_from.empty() && !config.model.layers)) return {};
  const auto shape = model_shape(config);
  return shape ? check_llama_degrees(config, *shape) : std::vector<ConfigProblem>();
}

}  // namespace teson::job

#include "teson/engine/parallel/model_split.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <malloc.h>

#include "teson/engine/passes/bound_model.h"
#include "teson/graph/passes.h"
#include "teson/job/parallel_rules.h"

namespace teson::engine {
namespace {

void place_parameters(graph::Graph& graph, const train::Model& own) {
  std::map<std::string, std::int64_t> offsets;
  for (const job::Parameter& parameter : own.parameters())
    offsets.emplace(parameter.name, parameter.offset);
  for (graph::Storage& storage : graph.storages) {
    if (storage.place != graph::Place::parameter && storage.place != graph::Place::gradient)
      continue;
    const std::int64_t offset = offsets.at(storage.name);
    const std::size_t width =
        storage.place == graph::Place::gradient ? sizeof(float) : own.width_at(offset);
    storage.position = offset * static_cast<std::int64_t>(width);
  }
}

}  // namespace

Result<ModelSplit> ModelSplit::create(const job::Config& config, const plan::TensorPlan& own_plan,
                                      std::shared_ptr<const train::Model> whole,
                                      std::int64_t heads) {
  const job::ParameterTable& shapes = whole->parameters();
  for (const job::Parameter& parameter : shapes) {
    if (!parameter.is_averaged() || config.cluster.pipeline_parallel == 1) continue;
    return fail(ErrorKind::invalid,
                "cluster.pipeline_parallel: stages cannot update buffers such as {} "
                "(model.averaged); use cluster.shards",
                parameter.name);
  }
  TESON_TRY(const auto splits, plan::split_tensors(config, own_plan, shapes, heads));
  TESON_TRY(const auto stages, plan::assign_stages(shapes, config.cluster.pipeline_parallel));
  ModelSplit split(config, std::move(whole));
  std::vector<bool> trains(static_cast<std::size_t>(config.cluster.pipeline_parallel));
  for (std::size_t i = 0; i < shapes.size(); ++i) {
    const job::Parameter& parameter = shapes[i];
    split.splits_[parameter.name] = {splits[i].dimension, splits[i].is_planned};
    split.stages_[parameter.name] = stages[i];
    if (!parameter.is_frozen()) trains[static_cast<std::size_t>(stages[i])] = true;
  }
  const auto idle = std::ranges::find(trains, false);
  if (idle == trains.end()) return split;
  return fail(ErrorKind::invalid,
              "cluster.pipeline_parallel: stage {} has only frozen parameters; use "
              "fewer stages, or cluster.shards",
              idle - trains.begin());
}

std::shared_ptr<train::Model> ModelSplit::part(int stage, int tensor_rank) const {
  const int parts = cluster_.tensor_parallel;
  job::ParameterTable own;
  std::vector<std::pair<std::size_t, train::TensorSlice>> sources;
  std::vector<train::Partition::Placement> placements;
  for (std::size_t number = 0; number < whole_->parameters().size(); ++number) {
    job::Parameter parameter = whole_->parameters()[number];
    const int dimension = splits_.at(parameter.name).dimension;
    if (!parameter.is_frozen()) placements.push_back({stages_.at(parameter.name), dimension});
    if (stages_.at(parameter.name) != stage) continue;
    sources.emplace_back(number,
                         train::TensorSlice::of(parameter.shape, dimension, parts, tensor_rank));
    if (parts > 1) parameter.shape[static_cast<std::size_t>(dimension)] /= parts;
    own.push_back(std::move(parameter));
  }
  const auto draw = [whole = whole_, sources](std::size_t parameter, std::int64_t first,
                                              std::span<float> values) {
    const auto& [number, slice] = sources[parameter];
    return slice.read(static_cast<std::size_t>(first), values,
                      [&, source = number](std::size_t element, std::span<float> into) {
                        return whole->read_initial(source, static_cast<std::int64_t>(element),
                                                   into);
                      });
  };
  return std::make_shared<train::Model>(
      std::move(own), whole_->dtypes(), draw,
      train::Partition(whole_->layout(), std::move(placements), stage, parts, tensor_rank));
}

Result<void> ModelSplit::check_graph(const graph::Graph& captured) const {
  const auto random = std::ranges::find_if(captured.nodes, &graph::Node::random);
  if (random != captured.nodes.end()) {
    return fail(ErrorKind::invalid,
                "{}: {} draws random numbers ({}), which cannot be split. Set its "
                "dropout to 0, or use cluster.shards",
                job::model_parallel_key(cluster_),
                random->module.empty() ? "the model" : "module '" + random->module + "'",
                random->name());
  }
  const std::int64_t heads = graph::key_value_heads(captured);
  if (heads % cluster_.tensor_parallel != 0) return {};  // the partitioner says where
  const std::int64_t own_heads = heads / cluster_.tensor_parallel;
  if (own_heads % cluster_.context_parallel == 0) return {};
  std::vector<int> fitting;
  for (int degree = 1; own_heads % degree == 0; degree *= 2)
    fitting.push_back(degree);
  return fail(ErrorKind::invalid,
              "cluster.context_parallel = {} does not divide the {} key/value heads of a "
              "tensor-parallel rank; {} fit",
              cluster_.context_parallel, own_heads, fmt::join(fitting, ", "));
}

Result<graph::Graph> ModelSplit::split_layers(graph::Graph captured, int context_rank,
                                              int tensor_rank) const {
  const auto apply = [&](const char* key, const graph::Submesh& submesh) -> Result<void> {
    auto local = graph::partition(captured, submesh, splits_);
    if (!local) return fail(local.error().in(key));
    captured = std::move(*local);
    return {};
  };
  graph::simplify(captured);
  graph::sort_nodes(captured);
  TESON_TRY_VOID(check_graph(captured));
  if (const int parts = cluster_.context_parallel; parts > 1)
    TESON_TRY_VOID(apply("cluster.context_parallel", {graph::Axis::context, parts, context_rank}));
  if (const int parts = cluster_.tensor_parallel; parts > 1) {
    // Afterwards the pass would not recognize the loss.
    if (graph::chunk_loss_in_order(captured)) graph::sort_nodes(captured);
    TESON_TRY_VOID(apply("cluster.tensor_parallel", {graph::Axis::tensor, parts, tensor_rank}));
  }
  return captured;
}

Result<graph::StageGraphs> ModelSplit::compile_stage(const graph::Graph& layers, int stage,
                                                     const train::Model& own,
                                                     const job::TrainSection& settings) const {
  const auto in_key = [](const Error& error) { return error.in("cluster.pipeline_parallel"); };
  TESON_TRY(graph::Graph graph,
            graph::cut_stage(layers, stages_, stage, cluster_.pipeline_parallel).map_error(in_key));
  place_parameters(graph, own);
  TESON_TRY_VOID(optimize(graph, settings));
  ::malloc_trim(0);
  return graph::split_stage(std::move(graph)).map_error(in_key);
}

}  // namespace teson::engine

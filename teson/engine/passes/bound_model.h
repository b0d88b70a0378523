#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "teson/engine/flat_parameters.h"
#include "teson/engine/model_definition.h"
#include "teson/graph/graph.h"

namespace teson::engine {

/// A model whose parameters lie in flat storage, ready to be run eagerly or captured.
class BoundModel {
 public:
  static Result<std::unique_ptr<BoundModel>> create(const job::TrainSection& settings,
                                                    ModelDefinition definition);

  const job::TrainSection& settings() const { return settings_; }
  const ModelDefinition& definition() const { return definition_; }
  FlatParameters& parameters() const { return *parameters_; }

  /// Comes before seed(), which continues the random numbers that making the input has drawn.
  Result<Input> input(const data::Batch& batch, bool training);
  /// Every pass begins with this: what it draws is a function of the batch's place.
  void seed(const data::Batch& batch) const;
  /// Throws what libtorch throws.
  at::Tensor loss_sum(const at::Tensor& input, bool training) const;
  /// train::PassResult::used. A graph runs no hooks, so its capture decides for all its passes.
  const std::vector<std::uint8_t>& used() const { return *used_; }

  /// The pass as the model computes it.
  Result<graph::Graph> capture(const at::Tensor& input, bool training, graph::Target target) const;
  /// Captures a pass and runs the compiler's passes over it.
  Result<graph::Graph> compile(const at::Tensor& input, bool training, graph::Target target) const;

 private:
  BoundModel() = default;

  job::TrainSection settings_;
  ModelDefinition definition_;
  std::unique_ptr<FlatParameters> parameters_;
  std::shared_ptr<std::vector<std::uint8_t>> used_ = std::make_shared<std::vector<std::uint8_t>>();
  at::Tensor random_state_;  // of the CPU's generator after the last input
};

/// A pass before the compiler's passes, for tools that look at a graph without running it.
struct CapturedModel {
  graph::Graph graph;
  std::shared_ptr<train::Model> model;
  plan::TensorPlan tensor_plan;
};
Result<CapturedModel> capture_model(const job::TrainSection& settings, ModelDefinition definition,
                                    const at::Tensor& input, bool training, graph::Target target);

/// The names of the passes over the graph (graph/passes.h) that these settings leave out.
std::vector<std::string> passes_left_out(const job::TrainSection& settings);
/// Runs all other passes.
Result<void> optimize(graph::Graph& graph, const job::TrainSection& settings);
/// Follows that with graph::gpu::write_gradients, if the graph is for a GPU.
void write_gradients(graph::Graph& graph, int microbatches);
/// Adds the remedy for a model that cannot run as a graph.
Error suggest_eager(const Error& error);

}  // namespace teson::engine

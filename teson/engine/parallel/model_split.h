#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "teson/base/error.h"
#include "teson/graph/parallel/partition.h"
#include "teson/graph/parallel/stages.h"
#include "teson/job/config.h"
#include "teson/plan/model_split.h"
#include "teson/train/model.h"

namespace teson::engine {

/// Derives a rank's parameters and graphs from those of the whole model, which take no memory. It
/// does not communicate, so a dry run can ask for any rank's.
class ModelSplit {
 public:
  /// `heads`: see plan::split_tensors.
  static Result<ModelSplit> create(const job::Config& config, const plan::TensorPlan& own_plan,
                                   std::shared_ptr<const train::Model> whole,
                                   std::int64_t heads = 0);

  /// A rank's parameters, which get their slices of the whole model's initial values.
  std::shared_ptr<train::Model> part(int stage, int tensor_rank) const;

  /// Applies context and tensor parallelism to a capture of the whole model.
  Result<graph::Graph> split_layers(graph::Graph captured, int context_rank, int tensor_rank) const;
  /// Cuts a stage out of that, and runs the passes that `settings` ask for.
  Result<graph::StageGraphs> compile_stage(const graph::Graph& layers, int stage,
                                           const train::Model& own,
                                           const job::TrainSection& settings) const;

 private:
  ModelSplit(const job::Config& config, std::shared_ptr<const train::Model> whole)
      : cluster_(config.cluster), whole_(std::move(whole)) {}
  Result<void> check_graph(const graph::Graph& captured) const;

  job::ClusterSection cluster_;
  std::shared_ptr<const train::Model> whole_;
  std::map<std::string, graph::ParameterSplit> splits_;
  std::map<std::string, int> stages_;
};

}  // namespace teson::engine

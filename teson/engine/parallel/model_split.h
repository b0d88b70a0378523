#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/engine/flat_parameters.h"
#include "teson/graph/parallel/partition.h"
#include "teson/graph/parallel/stages.h"
#include "teson/job/config.h"
#include "teson/plan/model_split.h"
#include "teson/train/state/partition.h"

namespace teson::engine {

/// Derives a rank's parameters and graphs from those of the whole model, which take no memory. It
/// does not communicate, so a dry run can ask for any rank's.
class ModelSplit {
 public:
  /// `whole` outlives this and the parameters that it makes. `heads`: see plan::split_tensors.
  static Result<ModelSplit> create(const job::Config& config, const plan::TensorPlan& own_plan,
                                   const FlatParameters& whole, std::int64_t heads = 0);

  train::Partition partition(int stage, int tensor_rank) const;
  /// They get their slices of the whole model's initial values.
  Result<std::unique_ptr<FlatParameters>> parameters(int stage, int tensor_rank) const;

  /// Applies context and tensor parallelism to a capture of the whole model.
  Result<graph::Graph> split_layers(graph::Graph captured, int context_rank, int tensor_rank) const;
  /// Cuts a stage out of that, and runs all passes but those in `without`.
  Result<graph::StageGraphs> compile_stage(const graph::Graph& layers, int stage,
                                           const FlatParameters& own,
                                           const std::vector<std::string>& without) const;

 private:
  ModelSplit(const job::Config& config, const FlatParameters& whole)
      : cluster_(config.cluster), whole_(&whole) {}
  Result<void> check_graph(const graph::Graph& captured) const;

  job::ClusterSection cluster_;
  const FlatParameters* whole_;
  std::map<std::string, graph::ParameterSplit> splits_;
  std::map<std::string, int> stages_;
};

}  // namespace teson::engine

#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/engine/parallel/mesh_transports.h"
#include "teson/engine/parallel/model_split.h"
#include "teson/engine/passes/bound_model.h"
#include "teson/graph/executor.h"
#include "teson/train/replica_mesh.h"

namespace teson::engine {

/// What a graph needs to be one rank of a model-parallel model: its graphs, its peers, and the
/// microbatches that are in flight in its pipeline stage. One thread.
class ModelPart {
 public:
  /// `whole` and the mesh's groups outlive this.
  ModelPart(const BoundModel& whole, ModelSplit split, const train::ReplicaMesh& mesh,
            c10::Device device);

  /// The rank's parameters.
  const std::shared_ptr<train::Model>& model() const { return own_; }
  /// For each of the trained ones, whether its graph gives it a gradient.
  const std::vector<std::uint8_t>& used() const { return used_; }
  /// A collective of the mesh, before the first pass.
  Result<void> connect(train::Arrays& arrays);

  /// Each graph is handed out once. Its executor needs `communicator` among its options.
  Result<graph::Graph> take_graph(const at::Tensor& input, train::PassKind kind);
  decltype(graph::ExecutorOptions::communicate) communicator() const;

  /// Whether a training pass would find no forward half to finish.
  bool lacks_forward() const { return mesh_.later_stages() > 0 && in_flight_.empty(); }
  /// These surround each run of an executor, and exchange its data with the neighbouring stages.
  Result<void> begin(const at::Tensor& input, train::PassKind kind, graph::Executor& executor);
  Result<void> end(train::PassKind kind);
  /// See MeshTransports::check.
  Result<void> check() const { return transports_->check(); }

 private:
  struct Microbatch {
    const graph::StageTransfers* transfers;
    at::Tensor saved;
  };
  Result<graph::StageGraphs> compile(const at::Tensor& input);
  Result<void> send_newest() const;

  const BoundModel& whole_;
  ModelSplit split_;
  train::ReplicaMesh mesh_;
  c10::Device device_;
  std::shared_ptr<train::Model> own_;
  std::vector<std::uint8_t> used_;
  std::optional<MeshTransports> transports_;
  std::map<std::vector<std::int64_t>, graph::StageGraphs> by_shape_;
  std::deque<Microbatch> in_flight_;  // the oldest first
  std::vector<at::Tensor> spare_;
};

}  // namespace teson::engine

#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <span>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/parallel/stages.h"
#include "teson/train/arrays.h"
#include "teson/train/replica_mesh.h"

namespace teson::engine {

/// Moves activations along the tensor, context and pipeline axes, in order with the compute: on a
/// device, transfers are queued on the current stream. After an error the process ends.
class MeshTransports {
 public:
  /// A collective of the mesh. `arrays` outlives this.
  static Result<MeshTransports> connect(const train::ReplicaMesh& mesh, train::Arrays& arrays);

  /// See graph::ExecutorOptions::communicate.
  Result<void> communicate(const graph::Node& node, const at::Tensor& input,
                           const at::Tensor& result) const;

  using Ranges = std::span<const graph::StageTransfers::Range>;
  /// `step`: -1 for the previous stage, 1 for the next.
  Result<void> send(int step, std::span<std::byte> saved, Ranges ranges) const;
  Result<void> receive(int step, std::span<std::byte> saved, Ranges ranges) const;

  /// train::Transport::check for all axes.
  Result<void> check() const;

 private:
  struct Line {
    int rank = 0;
    std::unique_ptr<train::Transport> transport;  // null for a single rank
  };
  Result<void> transfer(bool sends, int step, std::span<std::byte> saved, Ranges ranges) const;

  std::array<Line, 3> lines_;  // by graph::Axis, then the pipeline
};

}  // namespace teson::engine

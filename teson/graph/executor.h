#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/graph.h"

namespace teson::graph {

class Executor;

struct ExecutorOptions {
  /// One that runs in turn with this one, and whose memory serves both if there is enough.
  const Executor* shares_with = nullptr;
  /// Memory that holds nothing is full of NaN (all bits 1) instead of leftovers. For tests.
  bool fill_free_memory = false;
  /// Where weights and gradient lie. The input is always in host memory, and an operator gets it
  /// from there for an argument whose name starts with "host_".
  c10::Device device = c10::kCPU;
  /// If not empty, the parameters from byte `frozen_position` on lie in this array of their own.
  std::span<const std::byte> frozen;
  std::int64_t frozen_position = 0;
  /// Carries out a mesh::all_gather or mesh::all_to_all (parallel/mesh_operators.h).
  std::function<Result<void>(const Node& node, const at::Tensor& input, const at::Tensor& result)>
      communicate{};
};

/// Runs a graph again and again, in memory that is planned once: almost no call allocates. Views
/// are made when the graph is loaded and cost nothing. One thread at a time. Only a device's
/// c10::OutOfMemoryError is thrown.
class Executor {
 public:
  /// `weights`: the flat array that the graph's parameters lie in, of the type that they have; must
  /// outlive this. Null if they are transient. `invalid`: the graph is not well-formed, or on a
  /// device one of its fused kernels cannot be compiled or fails its check.
  static Result<std::unique_ptr<Executor>> create(Graph graph, const void* weights,
                                                  const ExecutorOptions& options = {});
  ~Executor();

  /// Is called after each node that computes something. An error ends the run.
  using Observer = std::function<Result<void>(const Node& node)>;

  /// `input`: the elements of the graph's input. `gradient`: the flat fp32 array that it adds to;
  /// may be null for a graph without backward pass. Returns the loss.
  Result<float> run(const void* input, float* gradient, const Observer& observer = {});
  /// The same without waiting for the device. The loss is valid until the next run.
  Result<at::Tensor> enqueue(const void* input, float* gradient, const Observer& observer);

  /// Where the storages of Place::saved lie in the following runs.
  void bind_saved(std::span<std::byte> memory);

  const Graph& graph() const;
  /// A value of the node that an Observer is called for.
  const at::Tensor& tensor(ValueId value) const;
  /// Planned memory. What a few operators of libtorch allocate themselves comes on top.
  std::int64_t bytes() const;

 private:
  class Impl;
  explicit Executor(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace teson::graph

#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "teson/engine/device/device_pass.h"
#include "teson/engine/final_gradients.h"
#include "teson/engine/pass_kind.h"
#include "teson/engine/torch_engine.h"
#include "teson/graph/collectives.h"
#include "teson/graph/executor.h"

namespace teson::engine {

/// How a worker of this job shards its graph on a GPU; nothing if a replica has one worker. With
/// several microbatches a lane's whole gradient has to stay, to keep the order of sums.
/// `frozen_cuts`: the buckets of the frozen weights, if there are any.
std::optional<graph::Sharding> sharding_of(job::Share share, int shards, int microbatches,
                                           std::vector<std::int64_t> cuts,
                                           std::span<const std::int64_t> frozen_cuts,
                                           std::optional<std::int64_t> prefetch);
/// The same for a mesh that is only planned.
std::optional<graph::Sharding> sharding_of(const job::Config& config,
                                           const train::FlatLayout& layout,
                                           const train::FlatLayout& frozen = {});
/// The same for an evaluator, which reads one bucket at a time.
graph::Sharding streaming_of(const train::FlatLayout& layout, const train::FlatLayout& frozen = {});

/// A model's pass as a graph on a device, compiled at the first batch of each shape.
class DeviceGraph final : public DevicePass {
 public:
  /// Returns the graph for an input, without collectives. A ModelPart of the engine takes its
  /// place.
  using Compile = std::function<Result<graph::Graph>(const at::Tensor& input)>;

  /// `engine` gives the device, inputs and seeds, and outlives this.
  DeviceGraph(TorchEngine& engine, bool training, Compile compile,
              std::optional<graph::Sharding> sharding)
      : engine_(engine),
        kind_(training ? PassKind::training : PassKind::evaluation),
        compile_(std::move(compile)),
        sharding_(std::move(sharding)) {}

  bool has_transient_weights() const override { return sharding_ && sharding_->transient_weights; }
  bool has_transient_gradients() const override {
    return sharding_ && sharding_->transient_gradients;
  }

  Result<at::Tensor> enqueue(const data::Batch& batch, const void* weights, float* gradient,
                             const OnCollective& on_collective) override {
    return run(batch, kind_, weights, gradient, on_collective, nullptr);
  }
  Result<at::Tensor> enqueue_and_report(const data::Batch& batch, const void* weights,
                                        float* gradient,
                                        train::GradientListener& listener) override {
    return run(batch, kind_, weights, gradient, {}, &listener);
  }
  Result<void> enqueue_forward(const data::Batch& batch, const void* weights,
                               const OnCollective& on_collective) override {
    return run(batch, PassKind::stage_forward, weights, nullptr, on_collective, nullptr)
        .map([](const at::Tensor&) {});
  }
  Result<void> drain(train::Transport* shards) override;

 private:
  struct Compiled {
    std::unique_ptr<graph::Executor> executor;
    std::optional<FinalGradients> finals;
  };
  Result<void> prepare(const at::Tensor& input, PassKind kind, const void* weights);
  Result<at::Tensor> run(const data::Batch& batch, PassKind kind, const void* weights,
                         float* gradient, const OnCollective& on_collective,
                         train::GradientListener* listener);

  TorchEngine& engine_;
  PassKind kind_;
  Compile compile_;
  std::optional<graph::Sharding> sharding_;
  std::map<std::pair<std::vector<std::int64_t>, PassKind>, Compiled> by_shape_;
  const graph::Executor* largest_ = nullptr;
};

}  // namespace teson::engine

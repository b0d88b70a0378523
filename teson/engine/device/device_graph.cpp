#include "teson/engine/device/device_graph.h"

#include <utility>

#include <c10/core/DeviceGuard.h>

#include "teson/engine/streamed_weights.h"
#include "teson/plan/buckets.h"

namespace teson::engine {

std::optional<graph::Sharding> sharding_of(job::Share share, int shards, int microbatches,
                                           std::vector<std::int64_t> cuts,
                                           std::span<const std::int64_t> frozen_cuts,
                                           std::optional<std::int64_t> prefetch) {
  if (shards == 1) return std::nullopt;
  const std::size_t trained = cuts.size();
  graph::Sharding sharding{.cuts = std::move(cuts),
                           .transient_weights = share == job::Share::weights,
                           .transient_gradients = microbatches == 1,
                           .prefetch = prefetch};
  if (sharding.transient_weights) sharding.cuts = train::join_buckets(sharding.cuts, frozen_cuts);
  sharding.frozen_buckets = sharding.cuts.size() - trained;
  return sharding;
}

std::optional<graph::Sharding> sharding_of(const job::Config& config,
                                           const train::FlatLayout& layout,
                                           const train::FlatLayout& frozen) {
  const job::ClusterSection& cluster = config.cluster;
  return sharding_of(cluster.share, cluster.shards, config.batch.microbatches,
                     layout.buckets(cluster.buckets, cluster.bucket_mb),
                     frozen.buckets(cluster.buckets, cluster.bucket_mb),
                     plan::parameters_in(cluster.prefetch_mb));
}

graph::Sharding streaming_of(const train::FlatLayout& layout, const train::FlatLayout& frozen) {
  return {.cuts = streamed_buckets(layout, frozen), .transient_weights = true, .prefetch = 0};
}

Result<at::Tensor> DeviceGraph::run(const data::Batch& batch, const void* weights, float* gradient,
                                    const OnCollective& on_collective,
                                    train::GradientListener* listener) {
  const c10::DeviceGuard guard(engine_.device());
  TESON_TRY(const at::Tensor input, engine_.input(batch, training_));
  Compiled& pass = by_shape_[input.sizes().vec()];
  std::unique_ptr<graph::Executor>& executor = pass.executor;
  // A first run loads kernels and allocates, which can block the host.
  std::optional<FinalGradients::Run> finals;
  if (executor && listener != nullptr) {
    if (!pass.finals) pass.finals.emplace(executor->graph(), engine_.layout());
    finals.emplace(*pass.finals, *listener);
  }
  if (!executor) {
    TESON_TRY(auto compiled, compile_(input));
    if (sharding_) graph::insert_collectives(compiled, *sharding_);
    TESON_TRY(executor,
              graph::Executor::create(std::move(compiled), weights,
                                      {.shares_with = largest_, .device = engine_.device()}));
    if (largest_ == nullptr || executor->bytes() > largest_->bytes()) largest_ = executor.get();
  }
  engine_.seed(batch);  // not before: a capture may draw random numbers
  return executor->enqueue(input.const_data_ptr(), gradient, [&](const graph::Node& node) {
    if (finals) finals->after(node);
    if (!node.collective) return Result<void>();
    const graph::ValueId slot = node.collective->slot;
    return on_collective(*node.collective,
                         slot == graph::no_value ? at::Tensor() : executor->tensor(slot));
  });
}

}  // namespace teson::engine

#include "teson/engine/device/device_graph.h"

#include <utility>

#include <c10/core/DeviceGuard.h>

#include "teson/engine/parallel/model_part.h"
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
  return sharding_of(cluster.share, cluster.sharding_degree(), config.batch.microbatches,
                     layout.buckets(cluster.buckets, cluster.bucket_mb),
                     frozen.buckets(cluster.buckets, cluster.bucket_mb),
                     plan::parameters_in(cluster.prefetch_mb));
}

graph::Sharding streaming_of(const train::FlatLayout& layout, const train::FlatLayout& frozen) {
  return {.cuts = streamed_buckets(layout, frozen), .transient_weights = true, .prefetch = 0};
}

Result<void> DeviceGraph::prepare(const at::Tensor& input, PassKind kind, const void* weights) {
  std::unique_ptr<graph::Executor>& executor = by_shape_[{input.sizes().vec(), kind}].executor;
  if (executor) return {};
  ModelPart* const part = engine_.part();
  TESON_TRY(auto compiled, part != nullptr ? part->take_graph(input, kind) : compile_(input));
  if (sharding_) graph::insert_collectives(compiled, *sharding_);
  graph::ExecutorOptions options{.shares_with = largest_, .device = engine_.device()};
  if (part != nullptr) options.communicate = part->communicator();
  TESON_TRY(executor, graph::Executor::create(std::move(compiled), weights, options));
  if (largest_ == nullptr || executor->bytes() > largest_->bytes()) largest_ = executor.get();
  return {};
}

// NOLINTNEXTLINE(misc-no-recursion): once, for a stage's forward half
Result<at::Tensor> DeviceGraph::run(const data::Batch& batch, PassKind kind, const void* weights,
                                    float* gradient, const OnCollective& on_collective,
                                    train::GradientListener* listener) {
  ModelPart* const part = engine_.part();
  if (kind == PassKind::training && part != nullptr && part->lacks_forward())
    TESON_TRY_VOID(enqueue_forward(batch, weights, on_collective));
  const c10::DeviceGuard guard(engine_.device());
  TESON_TRY(const at::Tensor input, engine_.input(batch, kind != PassKind::evaluation));
  Compiled& pass = by_shape_[{input.sizes().vec(), kind}];
  const std::unique_ptr<graph::Executor>& executor = pass.executor;
  // A first run loads kernels and allocates, which can block the host.
  std::optional<FinalGradients::Run> finals;
  if (executor && listener != nullptr) {
    if (!pass.finals) pass.finals.emplace(executor->graph(), engine_.layout());
    finals.emplace(*pass.finals, *listener);
  }
  // The backward half comes first, since its memory can serve both.
  if (kind == PassKind::stage_forward) TESON_TRY_VOID(prepare(input, PassKind::training, weights));
  TESON_TRY_VOID(prepare(input, kind, weights));
  engine_.seed(batch);  // not before: a capture may draw random numbers
  if (part != nullptr) TESON_TRY_VOID(part->begin(input, kind, *executor));
  auto loss = executor->enqueue(input.const_data_ptr(), gradient, [&](const graph::Node& node) {
    if (finals) finals->after(node);
    if (!node.collective) return Result<void>();
    const graph::ValueId slot = node.collective->slot;
    return on_collective(*node.collective,
                         slot == graph::no_value ? at::Tensor() : executor->tensor(slot));
  });
  if (loss && part != nullptr) TESON_TRY_VOID(part->end(kind));
  return loss;
}

Result<void> DeviceGraph::drain(train::Transport* shards) {
  return engine_.part() != nullptr ? engine_.part()->wait(shards) : DevicePass::drain(shards);
}

}  // namespace teson::engine

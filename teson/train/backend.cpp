#include "teson/train/backend.h"

#include <utility>

#include "teson/train/engine.h"
#include "teson/train/sharding/shared_arrays.h"

namespace teson::train {
namespace {

// Reads each bucket into its place in the model's arrays.
class StreamedWeights final : public PassBuckets {
 public:
  StreamedWeights(const Model& model, ReadFloats read, ParallelFor threads)
      : model_(model), read_(std::move(read)), threads_(std::move(threads)) {}

  const plan::Sharding& sharding() const { return sharding_; }
  Result<void> read(std::int64_t begin, std::int64_t end) const {
    if (begin >= model_.layout().elements) return model_.load(begin, end);
    float* const master = model_.master().data();
    TESON_TRY_VOID(read_(static_cast<std::size_t>(begin), {master + begin, master + end}));
    publish(model_, begin, end, threads_);
    return {};
  }

 private:
  Result<void> gather(std::span<const std::size_t> buckets, const std::optional<Lookup>&) override {
    return read(sharding_.cuts[buckets.front()], sharding_.cuts[buckets.front() + 1]);
  }
  void drop(std::size_t bucket) override {
    model_.clear(sharding_.cuts[bucket], sharding_.cuts[bucket + 1]);
  }
  Result<void> scatter(std::size_t) override { return {}; }

  const Model& model_;
  ReadFloats read_;
  ParallelFor threads_;
  plan::Sharding sharding_ = streaming_of(model_);
};

class HostBackend final : public Backend {
 public:
  HostBackend(std::string execution_class, HostKernels kernels, bool shares_memory)
      : class_(std::move(execution_class)),
        kernels_(std::move(kernels)),
        shares_memory_(shares_memory) {}

  std::string execution_class() const override { return class_; }
  std::unique_ptr<Arrays> make_arrays(const FlatLayout&) const override {
    return host_arrays(kernels_);
  }

  Result<std::unique_ptr<ParameterStore>> make_store(const StoreParts& parts) const override {
    const HostStore::Parts host{parts, kernels_.parallel_for};
    if (parts.group.size() == 1) return std::make_unique<HostStore>(host);
    return SharedArrays::create(host, shares_memory_);
  }

  Result<Evaluate> open_evaluation(const Engine& engine, const job::ClusterSection& cluster,
                                   ReadFloats read) const override {
    Model& model = engine.model();
    auto weights = std::make_shared<StreamedWeights>(model, std::move(read), kernels_.parallel_for);
    const bool is_sharded = cluster.workers_per_lane() > 1 ||
                            (cluster.shards > 1 && cluster.share == job::Share::weights);
    if (!is_sharded || engine.pass().traits().gathers == Gathers::never) {
      TESON_TRY_VOID(weights->read(0, model.layout().elements));
      TESON_TRY_VOID(model.load_frozen());
      weights.reset();
    }
    return Evaluate([&engine, weights](const data::Batch& batch) {
      return engine.pass().run({.batch = batch,
                                .kind = PassKind::evaluation,
                                .weights = engine.model().weights(),
                                .buckets = weights.get(),
                                .sharding = weights ? &weights->sharding() : nullptr});
    });
  }

 private:
  std::string class_;
  HostKernels kernels_;
  bool shares_memory_;
};

}  // namespace

std::unique_ptr<Backend> host_backend(std::string execution_class, HostKernels kernels,
                                      bool shares_memory) {
  return std::make_unique<HostBackend>(std::move(execution_class), std::move(kernels),
                                       shares_memory);
}

plan::Sharding streaming_of(const Model& model) {
  plan::Sharding sharding{
      .cuts = model.layout().buckets({}), .transient_weights = true, .prefetch = 0};
  sharding.add_frozen(model.frozen_layout().buckets({}));
  return sharding;
}

}  // namespace teson::train

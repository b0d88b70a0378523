#include "python/engines/libtorch/device_engine.h"

#include <stdexcept>
#include <utility>

#include <ATen/ops/empty.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/zeros.h>
#include <c10/core/DeviceGuard.h>

#include "python/engines/libtorch/device_buckets.h"
#include "teson/engine/device/device_graph.h"
#include "teson/engine/device/device_store.h"

namespace teson::python {
namespace {

using OnCollective = engine::DevicePass::OnCollective;

// Python's hooks drive the collectives.
Result<float> run_in_buckets(PythonModule& module, const data::Batch& batch, bool training,
                             float* gradient, std::span<const std::int64_t> cuts,
                             DeviceBuckets& buckets) {
  TesonBuckets handle{
      .collectives = buckets, .cuts = cuts, .open_gradient = [&](std::size_t bucket) {
        return buckets.open_gradient(bucket);
      }};
  return module.run(batch, training, gradient, &handle);
}

class TrainingPass final : public engine::DevicePass {
 public:
  /// `frozen` holds all frozen weights, or is undefined if the store shards them.
  TrainingPass(PythonModule& module, c10::Device device, std::optional<graph::Sharding> sharding,
               bool has_hooks, at::Tensor frozen)
      : module_(module),
        device_(device),
        sharding_(std::move(sharding)),
        has_hooks_(has_hooks),
        frozen_(std::move(frozen)) {
    if (!frozen_.defined()) return;
    const std::int64_t first = module.layout().elements;
    point_storages(module, first, first + frozen_.numel(), frozen_.const_data_ptr(), device);
  }

  bool has_transient_weights() const override { return sharding_ && sharding_->transient_weights; }
  bool has_transient_gradients() const override {
    return sharding_ && has_hooks_ && sharding_->transient_gradients;
  }
  bool synchronizes() const override { return true; }
  std::optional<at::ScalarType> frozen_type() const override { return frozen_type_of(module_); }

  Result<at::Tensor> enqueue(const data::Batch& batch, const void* weights, float* gradient,
                             const OnCollective& on_collective) override {
    if (weights != nullptr) point_storages(module_, 0, module_.layout().elements, weights, device_);
    TESON_TRY(const float loss, sharding_ ? run_sharded(batch, gradient, *sharding_, on_collective)
                                          : module_.run(batch, true, gradient, nullptr));
    return at::scalar_tensor(loss, at::kFloat);
  }

 private:
  Result<float> run_sharded(const data::Batch& batch, float* gradient,
                            const graph::Sharding& sharding, const OnCollective& on_collective) {
    DeviceBuckets buckets(module_, device_, sharding, on_collective);
    const std::size_t count = has_hooks_ ? 0 : sharding.cuts.size() - 1;
    for (std::size_t bucket = 0; bucket < count; ++bucket)
      TESON_TRY_VOID(buckets.gather({&bucket, 1}, std::nullopt));
    TESON_TRY(const float loss,
              has_hooks_ ? run_in_buckets(module_, batch, true, gradient, sharding.cuts, buckets)
                         : module_.run(batch, true, gradient, nullptr));
    for (std::size_t bucket = 0; bucket < count; ++bucket)
      TESON_TRY_VOID(buckets.scatter(bucket));
    TESON_TRY_VOID(buckets.finish());
    return loss;
  }

  PythonModule& module_;
  c10::Device device_;
  std::optional<graph::Sharding> sharding_;
  bool has_hooks_;  // if not, all all-gathers precede the pass, and all reduce-scatters follow it
  at::Tensor frozen_;
};

class DeviceEngine final : public engine::TorchEngine {
 public:
  DeviceEngine(const job::Config& config, std::shared_ptr<PythonModule> module,
               std::unique_ptr<engine::FlatParameters> parameters, c10::Device device)
      : TorchEngine(config.train, std::move(parameters), device),
        module_(std::move(module)),
        microbatches_(config.batch.microbatches),
        shards_frozen_(shards_weights(config)),
        streaming_(engine::streaming_of(module_->layout(), module_->frozen_layout())) {}

  std::string execution_class() const override {
    return TorchEngine::execution_class() + ", " + module_->execution_class();
  }
  float* weights() override { return nullptr; }
  const train::FrozenWeights* frozen() const override {
    return shards_frozen_ ? TorchEngine::frozen() : nullptr;
  }
  double targets(const data::Batch&) const override { return module_->targets(); }
  std::span<const std::uint8_t> used() const override { return module_->used(); }

  Result<float> add_gradient(const data::Batch&, float*) override {
    return fail(ErrorKind::invalid, "a Python model on a GPU trains through Engine::make_store");
  }
  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) override;

  Result<void> evaluate_with(const train::ReadFloats& read) override {
    read_ = read;
    return {};
  }
  Result<float> loss(const data::Batch& batch) override {
    if (!read_) return fail(ErrorKind::invalid, "a model on a GPU needs Engine::evaluate_with");
    const c10::DeviceGuard guard(device());
    const OnCollective load = [this](const graph::Collective& node, const at::Tensor& slot) {
      if (node.kind != graph::Collective::Kind::all_gather) return Result<void>();
      return engine::load_bucket(parameters(), read_, node.begin, slot);
    };
    DeviceBuckets buckets(*module_, device(), streaming_, load);
    return run_in_buckets(*module_, batch, false, nullptr, streaming_.cuts, buckets);
  }

 private:
  std::shared_ptr<PythonModule> module_;
  int microbatches_;
  bool shards_frozen_;
  graph::Sharding streaming_;
  train::ReadFloats read_;
};

Result<std::unique_ptr<train::ParameterStore>> DeviceEngine::make_store(
    const train::StoreParts& parts) {
  std::span<const std::int64_t> frozen_cuts;
  at::Tensor whole_frozen;
  if (parts.frozen_shards != nullptr) {
    frozen_cuts = parts.frozen_shards->buckets();
  } else if (const engine::FrozenParameters* const values = parameters().frozen()) {
    try {
      const auto options = at::TensorOptions(device()).dtype(frozen_type_of(*module_));
      whole_frozen = at::zeros({values->layout().elements}, options);
      values->copy_values(0, whole_frozen);
    } catch (const std::exception& error) {
      return engine::from_torch("loading the frozen weights", error);
    }
  }
  auto sharding = engine::sharding_of(parts.share, parts.group.size(), microbatches_,
                                      parts.shards.buckets(), frozen_cuts, parts.prefetch);
  return engine::device_store(
      parts, *this,
      std::make_unique<TrainingPass>(*module_, device(), std::move(sharding),
                                     parts.share != job::Share::update, std::move(whole_frozen)));
}

// The store takes the layout and initial values from these. They take no memory.
Result<std::unique_ptr<engine::FlatParameters>> stand_ins(
    const std::shared_ptr<PythonModule>& module) {
  std::vector<model::NamedParameter> parameters;
  for (const train::FlatLayout* layout : {&module->layout(), &module->frozen_layout()}) {
    for (const train::FlatEntry& entry : layout->entries) {
      parameters.push_back({.name = entry.name,
                            .tensor = at::empty({}, at::kFloat).expand(entry.shape).detach(),
                            .decay = entry.decay,
                            .averaged = entry.averaged,
                            .frozen = layout != &module->layout()});
    }
  }
  return engine::FlatParameters::create(
      parameters, at::kFloat,
      [module](std::size_t entry, std::int64_t first, std::span<float> values) {
        const auto drawn =
            module->draw(entry, first, std::as_writable_bytes(values), sizeof(float));
        if (!drawn) throw std::runtime_error(drawn.error().message);
      });
}

}  // namespace

Result<std::unique_ptr<train::Engine>> device_engine(const job::Config& config,
                                                     const TesonModule& module,
                                                     c10::Device device) {
  TESON_TRY(auto built, PythonModule::build(config, module));
  TESON_TRY_VOID(built.place(device.str(), nullptr, nullptr));
  auto shared = std::make_shared<PythonModule>(std::move(built));
  TESON_TRY(auto parameters, stand_ins(shared));
  return std::make_unique<DeviceEngine>(config, std::move(shared), std::move(parameters), device);
}

}  // namespace teson::python

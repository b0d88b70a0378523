#include "teson/engine/device/device_backend.h"

#include <utility>

#include <ATen/ops/empty.h>
#include <c10/core/DeviceGuard.h>

#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/device_buckets.h"
#include "teson/engine/device/device_store.h"
#include "teson/engine/flat_parameters.h"
#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

// Fills `into` with the weights from element `begin` on, which are all trained or all frozen.
Result<void> load_weights(const train::Model& model, const train::ReadFloats& read,
                          std::int64_t begin, const at::Tensor& into) {
  if (begin >= model.layout().elements) return copy_initial(model, begin, into);
  auto first = static_cast<std::size_t>(begin);
  for (const at::Tensor& chunk : into.split(64 * train::flat_block)) {
    const auto count = static_cast<std::size_t>(chunk.numel());
    const at::Tensor values = at::empty(chunk.sizes(), at::kFloat);
    TESON_TRY_VOID(read(first, {values.mutable_data_ptr<float>(), count}));
    chunk.copy_(values);
    first += count;
  }
  return {};
}

class DeviceBackend final : public train::Backend {
 public:
  DeviceBackend(std::string execution_class, c10::Device device, int microbatches,
                std::optional<train::ArrayKernels> fused)
      : class_(std::move(execution_class)),
        device_(device),
        microbatches_(microbatches),
        fused_(std::move(fused)) {}

  std::string execution_class() const override { return class_; }
  std::unique_ptr<train::Arrays> make_arrays(const train::FlatLayout& layout) const override {
    return device_arrays(device_, layout.elements, fused_);
  }
  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) const override {
    return device_store(parts, device_, microbatches_);
  }
  Result<train::Evaluate> open_evaluation(const train::Engine& engine, const job::ClusterSection&,
                                          train::ReadFloats read) const override {
    if (engine.pass().traits().gathers == train::Gathers::never) return load_whole(engine, read);
    return train::Evaluate([&engine, read, device = device_,
                            sharding = train::streaming_of(engine.model())](const auto& batch) {
      const c10::DeviceGuard guard(device);
      const auto load = [&](plan::BucketStep step, std::size_t bucket, const at::Tensor& slot) {
        if (step != plan::BucketStep::all_gather) return Result<void>();
        return load_weights(engine.model(), read, sharding.cuts[bucket], slot);
      };
      DeviceBuckets buckets(engine.model(), device, sharding, load);
      return engine.pass().run({.batch = batch,
                                .kind = train::PassKind::evaluation,
                                .buckets = &buckets,
                                .sharding = &sharding});
    });
  }

 private:
  Result<train::Evaluate> load_whole(const train::Engine& engine,
                                     const train::ReadFloats& read) const {
    try {
      const train::Model& model = engine.model();
      const auto options = at::device(device_).dtype(scalar_type(model.dtypes().trained));
      const at::Tensor trained = at::empty({model.layout().elements}, options);
      const at::Tensor frozen = at::empty({model.frozen_layout().elements}, options);
      TESON_TRY_VOID(load_weights(model, read, 0, trained));
      TESON_TRY_VOID(load_weights(model, read, trained.numel(), frozen));
      return train::Evaluate([&engine, trained, frozen](const data::Batch& batch) {
        return engine.pass().run({.batch = batch,
                                  .kind = train::PassKind::evaluation,
                                  .weights = {bytes_of(trained), bytes_of(frozen)}});
      });
    } catch (const std::exception& error) {
      return from_torch("loading the weights", error);
    }
  }

  std::string class_;
  c10::Device device_;
  int microbatches_;
  std::optional<train::ArrayKernels> fused_;
};

}  // namespace

std::unique_ptr<train::Backend> device_backend(std::string execution_class, c10::Device device,
                                               int microbatches,
                                               std::optional<train::ArrayKernels> fused) {
  return std::make_unique<DeviceBackend>(std::move(execution_class), device, microbatches,
                                         std::move(fused));
}

}  // namespace teson::engine

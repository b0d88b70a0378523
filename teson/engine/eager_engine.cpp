#include "teson/engine/eager_engine.h"

#include <utility>

#include <ATen/core/grad_mode.h>

#include "teson/engine/device/device_store.h"
#include "teson/engine/eager_profile.h"

namespace teson::engine {
namespace {

class EagerEngine final : public TorchEngine {
 public:
  EagerEngine(const job::TrainSection& settings, std::unique_ptr<FlatParameters> parameters,
              LossSum loss_sum)
      : TorchEngine(settings, std::move(parameters)), loss_sum_(std::move(loss_sum)) {}

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    try {
      seed(batch);
      parameters().bind_gradients(gradient);
      const auto recording = EagerProfile::of(parameters());
      const at::Tensor loss = loss_sum_(input_of(batch).to(device()), true);
      loss.backward();
      parameters().collect_gradients();
      return loss.item<float>();
    } catch (const std::exception& error) {
      return from_torch("forward and backward pass", error);
    }
  }

  Result<float> loss(const data::Batch& batch) override {
    try {
      seed(batch);
      const at::NoGradGuard no_gradients;
      return loss_sum_(input_of(batch).to(device()), false).item<float>();
    } catch (const std::exception& error) {
      return from_torch("forward pass", error);
    }
  }

  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) override {
    return device().is_cpu() ? Engine::make_store(parts) : device_store(parts, *this, nullptr);
  }

 private:
  LossSum loss_sum_;
};

}  // namespace

std::unique_ptr<train::Engine> eager_engine(const job::TrainSection& settings,
                                            std::unique_ptr<FlatParameters> parameters,
                                            LossSum loss_sum) {
  return std::make_unique<EagerEngine>(settings, std::move(parameters), std::move(loss_sum));
}

}  // namespace teson::engine

#include "teson/engine/eager_engine.h"

#include <utility>

#include <ATen/core/grad_mode.h>

namespace teson::engine {
namespace {

class EagerEngine final : public TorchEngine {
 public:
  EagerEngine(const job::TrainSection& settings, std::unique_ptr<FlatParameters> parameters,
              LossSum loss_sum, const DeviceMemory& memory)
      : TorchEngine(settings, std::move(parameters), memory), loss_sum_(std::move(loss_sum)) {}

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    try {
      seed(batch);
      parameters().bind_gradients(memory().place_of(gradient));
      const at::Tensor loss = loss_sum_(input_of(batch).to(memory().device), true);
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
      return loss_sum_(input_of(batch).to(memory().device), false).item<float>();
    } catch (const std::exception& error) {
      return from_torch("forward pass", error);
    }
  }

 private:
  LossSum loss_sum_;
};

}  // namespace

std::unique_ptr<train::Engine> eager_engine(const job::TrainSection& settings,
                                            std::unique_ptr<FlatParameters> parameters,
                                            LossSum loss_sum, const DeviceMemory& memory) {
  return std::make_unique<EagerEngine>(settings, std::move(parameters), std::move(loss_sum),
                                       memory);
}

}  // namespace teson::engine

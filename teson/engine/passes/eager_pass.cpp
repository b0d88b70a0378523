#include "teson/engine/passes/eager_pass.h"

#include <utility>

#include <ATen/core/grad_mode.h>

#include "teson/engine/eager_profile.h"
#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

class EagerPass final : public train::Pass {
 public:
  EagerPass(std::unique_ptr<BoundModel> model, c10::Device device)
      : model_(std::move(model)), device_(device) {}

  train::PassTraits traits() const override {
    return {.reports_use = model_->definition().reports_use};
  }

  Result<train::PassResult> run(const train::PassCall& call) override {
    const bool training = call.kind == train::PassKind::training;
    try {
      FlatParameters& parameters = model_->parameters();
      parameters.bind_weights(call.weights, device_);
      if (training) parameters.bind_gradients(call.gradient);
      TESON_TRY(const Input input, model_->input(call.batch, training));
      model_->seed(call.batch);
      const at::AutoGradMode gradients(training);
      const auto recording = training ? EagerProfile::of(parameters) : nullptr;
      const at::Tensor loss = model_->loss_sum(input.tensor.to(device_), training);
      if (training) {
        loss.backward();
        parameters.collect_gradients();
      }
      return train::PassResult{loss.item<float>(), input.targets, input.samples, model_->used()};
    } catch (const std::exception& error) {
      return from_torch(training ? "forward and backward pass" : "forward pass", error);
    }
  }

 private:
  std::unique_ptr<BoundModel> model_;
  c10::Device device_;
};

}  // namespace

std::unique_ptr<train::Pass> eager_pass(std::unique_ptr<BoundModel> model, c10::Device device) {
  return std::make_unique<EagerPass>(std::move(model), device);
}

}  // namespace teson::engine

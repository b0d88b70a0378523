#include "teson/train/optim/adamw.h"

#include <cmath>

namespace teson::train {
namespace {

void update_block(const AdamWStep& step, float weight_decay, float* __restrict weights,
                  const float* __restrict gradients, float* __restrict m, float* __restrict v,
                  std::int64_t count) {
  const float keep = 1.0F - step.learning_rate * weight_decay;
  const float step_size = step.learning_rate / step.bias_correction1;
  const float root_correction = std::sqrt(step.bias_correction2);
  const float take1 = 1.0F - step.beta1, take2 = 1.0F - step.beta2;
  const float beta2 = step.beta2, epsilon = step.epsilon, scale = step.gradient_scale;
  for (std::int64_t i = 0; i < count; ++i) {
    const float gradient = gradients[i] * scale;
    const float first = m[i] + take1 * (gradient - m[i]);
    const float second = beta2 * v[i] + take2 * (gradient * gradient);
    const float denominator = std::sqrt(second) / root_correction + epsilon;
    m[i] = first;
    v[i] = second;
    weights[i] = weights[i] * keep - step_size * (first / denominator);
  }
}

}  // namespace

AdamWStep adamw_step(const job::OptimizerSection& config, double learning_rate, std::int64_t update,
                     float gradient_scale) {
  const auto times = static_cast<double>(update);
  AdamWStep step;
  step.learning_rate = static_cast<float>(learning_rate);
  step.beta1 = static_cast<float>(config.beta1);
  step.beta2 = static_cast<float>(config.beta2);
  step.epsilon = static_cast<float>(config.epsilon);
  step.weight_decay = static_cast<float>(config.weight_decay);
  step.bias_correction1 = static_cast<float>(1.0 - std::pow(config.beta1, times));
  step.bias_correction2 = static_cast<float>(1.0 - std::pow(config.beta2, times));
  step.gradient_scale = gradient_scale;
  return step;
}

void adamw_update(std::span<const FlatBlock> blocks, const AdamWStep& step, float* weights,
                  const float* gradients, float* m, float* v) {
  for (const FlatBlock& block : blocks) {
    if (block.averaged) continue;
    const std::int64_t at = block.begin;
    update_block(step, block.decay ? step.weight_decay : 0.0F, weights + at, gradients + at, m + at,
                 v + at, block.end - at);
  }
}

}  // namespace teson::train

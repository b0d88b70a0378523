#include "teson/train/optim/adamw.h"

#include <cmath>
#include <iterator>
#include <limits>

#include "teson/train/gpu/array_kernels.h"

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

// Each line rounds as the loop above does, except for the division by a number.
void update_block_unfused(DeviceOperators& device, const AdamWStep& step, float weight_decay,
                          float* weights, const float* gradients, float* m, float* v,
                          std::int64_t count) {
  using enum DeviceOperators::Operator;
  const DeviceVector w(device, weights, count), first(device, m, count), second(device, v, count);
  const DeviceVector gradient(device, device.temporary(0).data(), count);
  const DeviceVector change(device, device.temporary(1).data(), count);
  gradient.set(gradients, multiply, step.gradient_scale);
  change.set(gradient.data(), subtract, first.data()).then(multiply, 1.0F - step.beta1);
  first.then(add, change.data());
  gradient.then(multiply, gradient.data()).then(multiply, 1.0F - step.beta2);
  second.then(multiply, step.beta2).then(add, gradient.data());

  const DeviceVector& denominator = gradient.set_to_root(second.data());
  denominator.then(divide, std::sqrt(step.bias_correction2)).then(add, step.epsilon);
  change.set(first.data(), divide, denominator.data());
  change.then(multiply, step.learning_rate / step.bias_correction1);
  w.then(multiply, 1.0F - step.learning_rate * weight_decay).then(subtract, change.data());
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

void adamw_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                  const AdamWStep& step, float* weights, const float* gradients, float* m,
                  float* v) {
  if (kernels.device == nullptr) {
    return kernels.on_host_threads(blocks, [&](auto part, std::size_t) {
      adamw_update(part, step, weights, gradients, m, v);
    });
  }
  DeviceOperators& device = *kernels.device;
  const ArrayKernels* const fused = device.fused();
  const std::int64_t elements_max =
      fused != nullptr ? std::numeric_limits<std::int32_t>::max() : std::ssize(device.temporary(0));
  for (const FlatBlock& block : joined_blocks(blocks, elements_max)) {
    const std::int64_t at = block.begin;
    if (fused != nullptr) {
      fused->adamw(step, block.decay, {weights + at, weights + block.end}, gradients + at, m + at,
                   v + at);
    } else {
      update_block_unfused(device, step, block.decay ? step.weight_decay : 0.0F, weights + at,
                           gradients + at, m + at, v + at, block.end - at);
    }
  }
}

}  // namespace teson::train

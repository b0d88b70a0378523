#include "teson/train/optim/sgd.h"

#include <iterator>

namespace teson::train {

void sgd_update(std::span<const FlatBlock> blocks, const SgdStep& step, float* __restrict weights,
                const float* __restrict gradients, float* __restrict m) {
  for (const FlatBlock& block : blocks) {
    if (block.averaged) continue;
    const float decay = block.decay ? step.weight_decay : 0.0F;
    for (std::int64_t i = block.begin; i < block.end; ++i) {
      const float gradient = gradients[i] * step.gradient_scale + decay * weights[i];
      m[i] = step.momentum * m[i] + gradient;
      weights[i] -= step.learning_rate * m[i];
    }
  }
}

void sgd_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                const SgdStep& step, float* weights, const float* gradients, float* m) {
  using enum DeviceOperators::Operator;
  if (kernels.device == nullptr) {
    return kernels.on_host_threads(
        blocks, [&](auto part, std::size_t) { sgd_update(part, step, weights, gradients, m); });
  }
  DeviceOperators& device = *kernels.device;
  for (const FlatBlock& block : joined_blocks(blocks, std::ssize(device.temporary(0)))) {
    const auto at = [&](float* data) {
      return DeviceVector(device, data, block.end - block.begin);
    };
    const DeviceVector w = at(weights + block.begin), momentum = at(m + block.begin);
    const DeviceVector gradient = at(device.temporary(0).data());
    const DeviceVector change = at(device.temporary(1).data());
    change.set(w.data(), multiply, block.decay ? step.weight_decay : 0.0F);
    gradient.set(gradients + block.begin, multiply, step.gradient_scale).then(add, change.data());
    momentum.then(multiply, step.momentum).then(add, gradient.data());
    change.set(momentum.data(), multiply, step.learning_rate);
    w.then(subtract, change.data());
  }
}

}  // namespace teson::train

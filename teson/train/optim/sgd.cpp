#include "teson/train/optim/sgd.h"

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

}  // namespace teson::train

#pragma once

#include <span>

#include "teson/train/flat_layout.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::train {

/// The numbers of one step of stochastic gradient descent with momentum.
struct SgdStep {
  float learning_rate = 0;
  float momentum = 0;
  float weight_decay = 0;    ///< applied to blocks with `decay`
  float gradient_scale = 1;  ///< multiplied into each gradient
};

/// One pass over blocks of flat storage, as torch.optim.SGD. Each element, with g = gradient ·
/// scale + decay · w:
///   m = momentum · m + g
///   w = w - lr · m
/// What adamw_update says of rounding, cuts and gaps holds here, too.
void sgd_update(std::span<const FlatBlock> blocks, const SgdStep& step, float* weights,
                const float* gradients, float* m);
/// The same wherever the arrays lie. No block is an averaged one.
void sgd_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                const SgdStep& step, float* weights, const float* gradients, float* m);

}  // namespace teson::train

#pragma once

#include <cstdint>
#include <span>

#include "teson/job/config.h"
#include "teson/train/flat_layout.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::train {

/// The numbers of one AdamW step, all decided before it: nothing is counted inside, so a skipped
/// step is one that was not called.
struct AdamWStep {
  float learning_rate = 0;
  float beta1 = 0;
  float beta2 = 0;
  float epsilon = 0;
  float weight_decay = 0;      ///< applied to blocks with `decay`
  float bias_correction1 = 1;  ///< 1 - beta1^t, t counted from 1 over committed updates
  float bias_correction2 = 1;  ///< 1 - beta2^t
  float gradient_scale = 1;    ///< multiplied into each gradient: (1 / tokens) · clip factor
};

/// The numbers of update `update` (1, 2, …), with the bias corrections taken in double and rounded
/// once.
AdamWStep adamw_step(const job::OptimizerSection& config, double learning_rate, std::int64_t update,
                     float gradient_scale);

/// One pass over blocks of flat storage (Loshchilov and Hutter, 2019, algorithm 2, in the order of
/// torch.optim.AdamW). Each element, with g = gradient · scale:
///   m = m + (1 - beta1) · (g - m)
///   v = beta2 · v + (1 - beta2) · g²
///   w = (1 - lr · decay) · w - lr / c1 · m / (sqrt(v) / sqrt(c2) + epsilon)
/// Every operation is rounded in fp32 and elements do not touch each other, so any cut of the
/// blocks over threads or ranks gives the same bits. Gaps and averaged blocks are left alone. The
/// four arrays are those of the whole layout and do not overlap.
void adamw_update(std::span<const FlatBlock> blocks, const AdamWStep& step, float* weights,
                  const float* gradients, float* m, float* v);
/// The same wherever the arrays lie. No block is an averaged one.
void adamw_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                  const AdamWStep& step, float* weights, const float* gradients, float* m,
                  float* v);

}  // namespace teson::train

#pragma once

#include "teson/base/error.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::train {

/// The numbers of one step of Muon (Jordan et al., 2024).
struct MuonStep {
  float learning_rate = 0;
  float momentum = 0;
  float weight_decay = 0;
  float gradient_scale = 1;  ///< multiplied into each gradient
};

/// One matrix, [rows, columns], whose weights, gradient and momentum are given. With g = gradient ·
/// scale:
///   m = momentum · m + g
///   w = (1 - lr · decay) · w - lr · 0.2 · sqrt(max(rows, columns)) · orthogonal(g + momentum · m)
Result<void> muon_update(const UpdateKernels& kernels, std::int64_t rows, std::int64_t columns,
                         const MuonStep& step, float* weights, const float* gradients, float* m);

}  // namespace teson::train

#include "teson/train/optim/muon.h"

#include <algorithm>
#include <cmath>
#include <vector>

namespace teson::train {

float muon_step_length(std::int64_t rows, std::int64_t columns, const MuonStep& step) {
  return step.learning_rate * 0.2F * std::sqrt(static_cast<float>(std::max(rows, columns)));
}

Result<void> muon_update(const Orthogonalize& orthogonalize, std::int64_t rows,
                         std::int64_t columns, const MuonStep& step, float* weights,
                         const float* gradients, float* m) {
  std::vector<float> direction(static_cast<std::size_t>(rows * columns));
  for (std::size_t i = 0; i < direction.size(); ++i) {
    const float gradient = gradients[i] * step.gradient_scale;
    m[i] = step.momentum * m[i] + gradient;
    direction[i] = gradient + step.momentum * m[i];
  }
  TESON_TRY_VOID(orthogonalize(direction.data(), rows, columns));
  const float keep = 1.0F - step.learning_rate * step.weight_decay;
  const float length = muon_step_length(rows, columns, step);
  for (std::size_t i = 0; i < direction.size(); ++i)
    weights[i] = weights[i] * keep - length * direction[i];
  return {};
}

}  // namespace teson::train

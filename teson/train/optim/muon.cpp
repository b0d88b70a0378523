#include "teson/train/optim/muon.h"

#include <algorithm>
#include <cmath>
#include <vector>

namespace teson::train {
namespace {

// How far a step goes along an orthogonal direction. So it is as long as AdamW's, and both take
// one learning rate (Liu et al., 2025).
float muon_step_length(std::int64_t rows, std::int64_t columns, const MuonStep& step) {
  return step.learning_rate * 0.2F * std::sqrt(static_cast<float>(std::max(rows, columns)));
}

Result<void> muon_on_device(DeviceOperators& device, std::int64_t rows, std::int64_t columns,
                            const MuonStep& step, float* weights, const float* gradients,
                            float* m) {
  using enum DeviceOperators::Operator;
  const auto at = [&](float* data) { return DeviceVector(device, data, rows * columns); };
  const Array gradient = device.allocate_temporary(static_cast<std::size_t>(rows * columns));
  const Array direction = device.allocate_temporary(static_cast<std::size_t>(rows * columns));
  at(gradient.get()).set(gradients, multiply, step.gradient_scale);
  at(m).then(multiply, step.momentum).then(add, gradient.get());
  at(direction.get()).set(m, multiply, step.momentum).then(add, gradient.get());
  TESON_TRY_VOID(device.orthogonalize(direction.get(), rows, columns));
  at(direction.get()).then(multiply, muon_step_length(rows, columns, step));
  at(weights).then(multiply, 1.0F - step.learning_rate * step.weight_decay);
  at(weights).then(subtract, direction.get());
  return {};
}

}  // namespace

Result<void> muon_update(const UpdateKernels& kernels, std::int64_t rows, std::int64_t columns,
                         const MuonStep& step, float* weights, const float* gradients, float* m) {
  if (kernels.device != nullptr)
    return muon_on_device(*kernels.device, rows, columns, step, weights, gradients, m);
  std::vector<float> direction(static_cast<std::size_t>(rows * columns));
  for (std::size_t i = 0; i < direction.size(); ++i) {
    const float gradient = gradients[i] * step.gradient_scale;
    m[i] = step.momentum * m[i] + gradient;
    direction[i] = gradient + step.momentum * m[i];
  }
  TESON_TRY_VOID(kernels.host.orthogonalize(direction.data(), rows, columns));
  const float keep = 1.0F - step.learning_rate * step.weight_decay;
  const float length = muon_step_length(rows, columns, step);
  for (std::size_t i = 0; i < direction.size(); ++i)
    weights[i] = weights[i] * keep - length * direction[i];
  return {};
}

}  // namespace teson::train

#include "teson/train/optim/muon.h"

#include <array>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

// Halves a matrix where a backend would make it orthogonal.
Result<void> halve(float* matrix, std::int64_t rows, std::int64_t columns) {
  for (std::int64_t i = 0; i < rows * columns; ++i)
    matrix[i] /= 2;
  return {};
}

// By hand, for a matrix of 25 rows: its step is 0.2 · sqrt(25) = 1 learning rate long.
TEST(Muon, looks_ahead_along_the_momentum_and_decays) {
  std::array<float, 25> weights{}, gradients{}, m{};
  weights.fill(4), gradients.fill(4);
  const MuonStep step{
      .learning_rate = 0.5, .momentum = 0.5, .weight_decay = 0.25, .gradient_scale = 0.5};
  const UpdateKernels kernels{.host = {.parallel_for = {}, .orthogonalize = halve}};
  // g = 2, m = 2, direction (2 + 1) / 2 = 1.5; w = 4 · 0.875 - 0.75 = 2.75.
  ASSERT_TRUE(muon_update(kernels, 25, 1, step, weights.data(), gradients.data(), m.data()));
  EXPECT_FLOAT_EQ(weights[7], 2.75F);
  // m = 3, direction (2 + 1.5) / 2 = 1.75; w = 2.75 · 0.875 - 0.875 = 1.53125.
  ASSERT_TRUE(muon_update(kernels, 25, 1, step, weights.data(), gradients.data(), m.data()));
  EXPECT_FLOAT_EQ(weights[7], 1.53125F);
}

}  // namespace
}  // namespace teson::train

#include "teson/train/optim/sgd.h"

#include <vector>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

// By hand, with numbers that floats hold exactly: lr 1/2, momentum 1/2, decay 1/4.
TEST(Sgd, moves_by_momentum_and_decays_where_asked) {
  FlatLayout layout;
  layout.add({"matrix", {1, 1}});
  layout.add({"norm", {1}});
  layout.add({"running_mean", {1}, job::ParameterKind::averaged});
  std::vector<float> weights(static_cast<std::size_t>(layout.elements)), m = weights;
  const auto at = [&](const char* name) {
    return static_cast<std::size_t>(layout.find(name)->offset);
  };
  weights[at("matrix")] = weights[at("norm")] = weights[at("running_mean")] = 4;
  const std::vector<float> gradients(weights.size(), 4);
  const SgdStep step{
      .learning_rate = 0.5, .momentum = 0.5, .weight_decay = 0.25, .gradient_scale = 0.5};
  for (int i = 0; i < 2; ++i)
    sgd_update(layout.blocks, step, weights.data(), gradients.data(), m.data());
  // matrix: g = 2 + 1 = 3, w = 2.5; g = 2 + 0.625, m = 1.5 + 2.625 = 4.125, w = 0.4375.
  EXPECT_EQ(weights[at("matrix")], 0.4375F);
  // norm: m = 2, w = 3; m = 3, w = 1.5.
  EXPECT_EQ(weights[at("norm")], 1.5F);
  EXPECT_EQ(weights[at("running_mean")], 4.0F);
}

}  // namespace
}  // namespace teson::train

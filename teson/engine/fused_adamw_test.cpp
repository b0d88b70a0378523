// The optimizer beside libtorch's own, in the folder that may use libtorch.
#include <cmath>
#include <vector>

#include <ATen/Parallel.h>
#include <ATen/core/Tensor.h>
#include <ATen/ops/_fused_adamw.h>
#include <ATen/ops/from_blob.h>
#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/train/optim/adamw.h"

namespace teson::engine {
namespace {

struct Storage {
  std::vector<float> weights, gradients, m, v;
};

std::vector<float> normal_values(std::size_t count, std::uint64_t key, double deviation) {
  CounterRandom random({key});
  std::vector<float> values(count);
  for (float& value : values)
    value = static_cast<float>(deviation * random.normal());
  return values;
}

// The kernel behind torch.optim.AdamW(fused=True).
TEST(AdamW, follows_the_fused_kernel_of_libtorch) {
  at::set_num_threads(1);
  train::FlatLayout layout;  // sizes without gaps between them
  layout.add({"matrix", {304, 401}});
  layout.add({"norm", {400}});
  const auto size = static_cast<std::size_t>(layout.elements);
  Storage ours{
      normal_values(size, 1, 0.02), {}, std::vector<float>(size), std::vector<float>(size)};
  Storage theirs = ours;
  const job::OptimizerSection config{
      .beta1 = 0.9, .beta2 = 0.95, .epsilon = 1e-8, .weight_decay = 0.1};
  for (std::int64_t update = 1; update <= 8; ++update) {
    const double rate = 1e-3 * static_cast<double>(update);
    ours.gradients = theirs.gradients =
        normal_values(size, 20 + static_cast<std::uint64_t>(update), 0.01);
    train::adamw_update(layout.blocks, train::adamw_step(config, rate, update, 1.0F),
                        ours.weights.data(), ours.gradients.data(), ours.m.data(), ours.v.data());
    for (const train::FlatEntry& entry : layout.entries) {
      const auto part = [&](std::vector<float>& values) {
        return std::vector<at::Tensor>{
            at::from_blob(values.data() + entry.offset, {entry.elements}, at::kFloat)};
      };
      float count = static_cast<float>(update);
      const std::vector<at::Tensor> steps = {at::from_blob(&count, {}, at::kFloat)};
      at::_fused_adamw_(part(theirs.weights), part(theirs.gradients), part(theirs.m),
                        part(theirs.v), {}, steps, rate, 0.9, 0.95, entry.decay ? 0.1 : 0.0, 1e-8,
                        /*amsgrad=*/false, /*maximize=*/false);
    }
  }
  for (std::size_t i = 0; i < size; ++i) {
    ASSERT_NEAR(ours.weights[i], theirs.weights[i], 2e-7 + 1e-6 * std::abs(theirs.weights[i])) << i;
    ASSERT_NEAR(ours.m[i], theirs.m[i], 1e-6 * 0.01) << i;
  }
}

}  // namespace
}  // namespace teson::engine

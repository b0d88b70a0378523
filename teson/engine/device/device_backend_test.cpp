// Engines on the test device beside eager autograd on the CPU.
#include <ATen/ATen.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/engine/device/test_support.h"
#include "teson/engine/devices.h"
#include "teson/engine/gradient_check.h"
#include "teson/engine/llama_engine.h"

namespace teson::engine {
namespace {

void expect_gradients_of_the_cpu(job::Config config, std::size_t words) {
  const double tolerance = config.train.compute == job::Compute::bf16 ? 3e-2 : 1e-5;
  const auto engine = llama_engine(on_test_device(config), words).value();
  config.train = {.engine = job::EngineKind::eager};
  const auto reference = llama_engine(config, words).value();
  const auto found = check_gradients(*engine, *reference, random_batch(config, words));
  ASSERT_TRUE(found) << found.error().message;
  EXPECT_LT(found->error, tolerance);
  EXPECT_TRUE(found->is_deterministic);
}

TEST(DeviceBackend, gives_the_gradients_of_the_cpu) {
  for (unsigned options = 0; options < 12; ++options) {
    SCOPED_TRACE(options);
    job::Config config;
    config.batch = {.sequences = 2, .sequence_length = 24};
    config.data.document_masking = (options & 1U) != 0;
    if ((options & 2U) != 0) config.train.compute = job::Compute::bf16;
    if ((options & 4U) != 0) config.train.recompute = job::Recompute::full;
    if ((options & 8U) != 0) config.train.engine = job::EngineKind::eager;
    if (options % 3 == 0) config.model.sliding_window = 5;
    expect_gradients_of_the_cpu(config, 300);
  }
}

TEST(DeviceBackend, chunks_the_loss) {
  job::Config config;
  config.model.layers = 1;
  config.batch = {.sequences = 33, .sequence_length = 64};
  expect_gradients_of_the_cpu(config, 2048);
}

TEST(DeviceBackend, replaces_causal_attention_of_any_model_and_refuses_other_kinds_by_name) {
  job::Config config;
  config.batch = {.sequences = 2, .sequence_length = 9};
  const c10::Device device = take_device(on_test_device(config).train).value();
  const at::Tensor values = at::randn({20, 16});
  const auto make = [&](c10::Device on, bool causal) {
    const at::Tensor table = values.clone().requires_grad_();
    const auto loss = [=](const at::Tensor& tokens, bool) {
      const at::Tensor x = at::embedding(table, tokens).view({2, 10, 2, 8}).transpose(1, 2);
      return at::scaled_dot_product_attention(x, x.cos(), x, {}, 0, causal, 0.2).square().sum();
    };
    return make_engine(config, {{{"table", table}}, loss}, on).value();
  };
  const auto check = [&](bool causal) {
    return check_gradients(*make(device, causal), *make(at::kCPU, causal),
                           random_batch(config, 20));
  };
  EXPECT_LT(check(true).value().error, 1e-5);
  EXPECT_THAT(check(false).error().message,
              testing::ContainsRegex("flash_attention_for_cpu has no kernel.*eager"));
}

}  // namespace
}  // namespace teson::engine

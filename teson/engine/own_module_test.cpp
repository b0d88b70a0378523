#include "teson/engine/own_module.h"

#include <memory>
#include <string>
#include <vector>

#include <ATen/TensorOperators.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/zeros.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <torch/nn/modules/batchnorm.h>

#include "teson/data/batch.h"
#include "teson/train/testing.h"

namespace teson::engine {
namespace {

// The numbers of the tokens, normed and scaled; `calls` counts.
struct Net : torch::nn::Module {
  Net() {
    norm = register_module("norm",
                           torch::nn::BatchNorm1d(torch::nn::BatchNormOptions(1).affine(false)));
    scale = register_parameter("scale", at::ones({1}));
    register_parameter("spare", at::ones({2, 2}));
    calls = register_buffer("calls", at::zeros({1}));
  }
  at::Tensor loss(const at::Tensor& tokens) {
    if (is_training() && counts) calls += 1;
    return (norm(tokens.reshape({-1, 1}).to(scale.scalar_type())) * scale).square().mean();
  }
  torch::nn::BatchNorm1d norm = nullptr;
  at::Tensor scale, calls;
  bool counts = true;
};

std::unique_ptr<train::Engine> engine_of(const job::Config& config, bool counts = true) {
  return own_module_engine(config,
                           [counts] {
                             const auto net = std::make_shared<Net>();
                             net->counts = counts;
                             return OwnModule{net,
                                              [net](const at::Tensor& tokens, const at::Tensor&) {
                                                return net->loss(tokens);
                                              }};
                           })
      .value();
}

class OwnModuleTest : public testing::TestWithParam<job::EngineKind> {
 protected:
  OwnModuleTest() { config_.train.engine = GetParam(); }
  job::Config config_;
  // Two rows of three tokens, each followed by a last target.
  const data::Batch batch_{.rows = 2, .width = 4, .tokens = {1, 2, 3, 0, 4, 6, 14, 0}};
};

TEST_P(OwnModuleTest, running_averages_are_moved_by_what_passes_have_changed) {
  config_.model.averaged.emplace_back("calls");
  const auto engine = engine_of(config_);
  const auto place = [&](const std::string& name) {
    return static_cast<std::size_t>(engine->layout().find(name)->offset);
  };
  EXPECT_TRUE(engine->layout().find("norm.running_mean")->is_averaged());
  EXPECT_FALSE(engine->layout().find("scale")->is_averaged());
  std::vector<float> gradient(static_cast<std::size_t>(engine->layout().elements));
  for (int pass = 0; pass < 2; ++pass) {
    // The sum over six targets of what a norm leaves of each: 1.
    EXPECT_NEAR(train::test::add_gradient(*engine, batch_, gradient.data()).value(), 6, 1e-3);
  }
  // Mean 5, variance 22.4 as estimated from six. Both passes begin with 0 and 1.
  EXPECT_NEAR(gradient[place("norm.running_mean")], 2 * 0.1 * 5, 1e-5);
  EXPECT_NEAR(gradient[place("norm.running_var")], 2 * 0.1 * (22.4 - 1), 1e-5);
  EXPECT_EQ(gradient[place("norm.num_batches_tracked")], 2);
  EXPECT_EQ(gradient[place("calls")], 2);
  EXPECT_NEAR(gradient[place("scale")], 2 * 2 * 6, 1e-2);

  // Evaluation norms with the averages that the step has come to.
  engine->model().master().data()[place("norm.running_mean")] = 5;
  engine->model().master().data()[place("norm.running_var")] = 4;
  train::test::publish(*engine);
  const double squares = 16 + 9 + 4 + 1 + 1 + 81;
  EXPECT_NEAR(train::test::loss(*engine, batch_).value(), squares / 4, 1e-3);
}

TEST_P(OwnModuleTest, running_averages_have_the_type_of_the_parameters_beside_them) {
  config_.train.compute = job::Compute::bf16;
  const auto engine = engine_of(config_, /*counts=*/false);
  std::vector<float> gradient(static_cast<std::size_t>(engine->layout().elements));
  ASSERT_TRUE(train::test::add_gradient(*engine, batch_, gradient.data()));
  const auto place = engine->layout().find("norm.running_mean")->offset;
  EXPECT_NEAR(gradient[static_cast<std::size_t>(place)], 0.1 * 5, 0.005);
}

TEST_P(OwnModuleTest, another_buffer_that_changes_is_refused_by_name) {
  for (const bool counts : {false, true}) {
    const auto engine = engine_of(config_, counts);
    std::vector<float> gradient(static_cast<std::size_t>(engine->layout().elements));
    const auto passed = train::test::add_gradient(*engine, batch_, gradient.data());
    ASSERT_NE(passed.has_value(), counts);
    if (passed) continue;
    EXPECT_THAT(passed.error().message, testing::HasSubstr("has changed the buffer calls"));
  }
}

TEST_P(OwnModuleTest, a_parameter_without_a_gradient_is_reported_as_unused) {
  const auto engine = engine_of(config_, /*counts=*/false);
  ASSERT_EQ(engine->layout().entries[0].name, "scale");
  ASSERT_EQ(engine->layout().entries[1].name, "spare");
  std::vector<float> gradient(static_cast<std::size_t>(engine->layout().elements));
  for (int pass = 0; pass < 2; ++pass) {
    const auto result = engine->pass().run(
        {.batch = batch_, .weights = engine->model().weights(), .gradient = gradient.data()});
    EXPECT_EQ(result.value().used[0], 1);
    EXPECT_EQ(result.value().used[1], 0);
    ASSERT_TRUE(train::test::loss(*engine, batch_));
  }
}

INSTANTIATE_TEST_SUITE_P(Engines, OwnModuleTest,
                         testing::Values(job::EngineKind::eager, job::EngineKind::graph),
                         [](const auto& kind) { return std::string(to_string(kind.param)); });

}  // namespace
}  // namespace teson::engine

// A model with frozen weights and low-rank adapters, beside plain autograd over constants.
#include <atomic>
#include <cstdlib>

#include <ATen/Parallel.h>
#include <ATen/TensorOperators.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/embedding.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/linear.h>
#include <ATen/ops/randn.h>
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/engine/device/test_support.h"
#include "teson/engine/devices.h"
#include "teson/engine/gradient_check.h"
#include "teson/engine/test_device/test_device.h"
#include "teson/engine/torch_engine.h"
#include "teson/train/rank_fixture.h"

namespace teson::engine {
namespace {

class AdaptedModel : public testing::TestWithParam<job::Compute> {
 protected:
  static constexpr std::int64_t width = 512, words = 1024, layers = 3, rank = 4;
  static constexpr std::int64_t frozen_elements = words * width + layers * width * width;

  AdaptedModel() {
    // On several threads, a process's first tanh is sometimes less exact than later ones.
    at::set_num_threads(1);
    teson_open_device();
    config_.train.compute = GetParam();
    config_.batch = {.sequences = 2, .sequence_length = 7};
    config_.cluster.buckets = {"layers.*"};
    batch_ = random_batch(config_, words);
    values_.push_back(
        {.name = "table.weight", .tensor = at::randn({words, width}), .frozen = true});
    for (int i = 0; i < layers; ++i) {
      const auto name = [i](const char* last) { return fmt::format("layers.{}.{}", i, last); };
      values_.push_back({name("down"), at::randn({rank, width}) / 20});
      values_.push_back(
          {.name = name("weight"), .tensor = at::randn({width, width}) / 20, .frozen = true});
      values_.push_back({name("up"), at::randn({width, rank}) / 20});
    }
    std::vector<at::Tensor> leaves, gradients, trained;
    for (const auto& value : values_) {
      const auto dtype = GetParam() == job::Compute::bf16 ? at::kBFloat16 : at::kFloat;
      leaves.push_back(value.tensor.to(dtype).clone().requires_grad_(!value.frozen));
    }
    const at::Tensor loss = loss_of(leaves, input_of(batch_));
    loss.backward();
    for (std::size_t i = 0; i < leaves.size(); ++i) {
      if (values_[i].frozen) continue;
      gradients.push_back(leaves[i].grad().flatten().to(at::kFloat));
      trained.push_back(values_[i].tensor.flatten());
    }
    loss_ = loss.item<float>();
    gradient_ = at::cat(gradients);
    trained_ = at::cat(trained);
  }

  static at::Tensor loss_of(const std::vector<at::Tensor>& weights, const at::Tensor& tokens) {
    at::Tensor x = at::embedding(weights[0], tokens.abs());
    for (std::size_t i = 1; i < weights.size(); i += 3)
      x = (at::linear(x, weights[i + 1]) + at::linear(at::linear(x, weights[i]), weights[i + 2]))
              .tanh();
    return x.to(at::kFloat).square().sum();
  }

  Result<std::unique_ptr<train::Engine>> make(const job::Config& config) {
    std::vector<model::NamedParameter> parameters = values_;
    std::vector<at::Tensor> leaves;
    for (auto& parameter : parameters) {
      parameter.tensor = at::empty(parameter.tensor.sizes(), module_device(config.train, device_))
                             .requires_grad_(!parameter.frozen);
      leaves.push_back(parameter.tensor);
    }
    const auto draw = [this](std::size_t i, std::int64_t first, std::span<float> into) {
      std::copy_n(values_[i].tensor.const_data_ptr<float>() + first, into.size(), into.data());
      if (values_[i].frozen) drawn_ += std::ssize(into);
    };
    const auto loss = [leaves](const at::Tensor& tokens, bool) { return loss_of(leaves, tokens); };
    return make_engine(config, parameters, loss, draw, device_);
  }

  double tolerance() const { return GetParam() == job::Compute::bf16 ? 3e-2 : 1e-5; }

  // All ranks compute the same batch. `copies`: of the frozen weights, in all ranks together.
  void expect_the_gradient_of_autograd(int shards, job::Share share, int copies) {
    SCOPED_TRACE(fmt::format("{} shards, {}", shards, job::to_string(share)));
    config_.cluster.shards = shards;
    config_.cluster.share = share;
    drawn_ = 0;
    const at::Tensor found = at::empty(gradient_.sizes());
    const auto body = [&](train::Replica& replica) {
      ASSERT_EQ(replica.engine().layout().elements, gradient_.numel());
      const train::Array sum = replica.arrays().allocate(static_cast<std::size_t>(found.numel()));
      for (int pass = 0; pass < 2; ++pass) {
        const auto loss = replica.store().add_gradient({batch_}, sum.get());
        ASSERT_TRUE(loss) << loss.error().message;
        EXPECT_NEAR(*loss, loss_, tolerance() * loss_);
      }
      for (const auto& piece : replica.shard().pieces()) {
        replica.arrays().read(sum.get() + piece.place,
                              {found.mutable_data_ptr<float>() + piece.begin, piece.elements});
      }
    };
    train::test::on_each_rank(config_, shards, body,
                              [this](const job::Config& of, std::size_t) { return make(of); });
    EXPECT_LT(((found / shards - gradient_).norm() / gradient_.norm()).item<double>(), tolerance());
    EXPECT_EQ(drawn_, copies * frozen_elements);
  }

  void expect_the_loss_of_autograd(int loads) {
    drawn_ = 0;
    const auto engine = make(config_).value();
    for (int evaluation = 0; evaluation < 2; ++evaluation) {
      ASSERT_TRUE(engine->evaluate_with([&](std::size_t first, std::span<float> into) {
        std::copy_n(trained_.const_data_ptr<float>() + first, into.size(), into.data());
        return Result<void>();
      }));
      EXPECT_NEAR(engine->loss(batch_).value(), loss_, tolerance() * loss_);
    }
    EXPECT_EQ(drawn_, loads * frozen_elements);
  }

  void use_the_test_device() {
    config_ = on_test_device(config_);
    device_ = take_device(config_.train).value();
  }

  job::Config config_;
  c10::Device device_ = c10::kCPU;
  data::Batch batch_;
  std::vector<model::NamedParameter> values_;
  float loss_ = 0;
  at::Tensor gradient_, trained_;
  std::atomic<std::int64_t> drawn_ = 0;
};

TEST_P(AdaptedModel, trains_on_cpus) {
  expect_the_gradient_of_autograd(1, job::Share::weights, 1);
  expect_the_gradient_of_autograd(2, job::Share::gradients, 2);
  expect_the_gradient_of_autograd(2, job::Share::weights, 1);
  const train::test::WithoutSharedMemory as_between_hosts;
  expect_the_gradient_of_autograd(4, job::Share::weights, 1);
  config_.train.engine = job::EngineKind::eager;
  expect_the_gradient_of_autograd(2, job::Share::update, 2);
}

TEST_P(AdaptedModel, trains_on_devices) {
  use_the_test_device();
  // Ranks of one process share the device, so their collectives are staged through the host.
  ::setenv("TESON_TEST_DEVICE_ALLOW_SYNC", "1", 1);
  expect_the_gradient_of_autograd(1, job::Share::weights, 1);
  expect_the_gradient_of_autograd(2, job::Share::update, 2);
  expect_the_gradient_of_autograd(2, job::Share::weights, 1);
  config_.train.engine = job::EngineKind::eager;
  expect_the_gradient_of_autograd(1, job::Share::update, 1);
  ::unsetenv("TESON_TEST_DEVICE_ALLOW_SYNC");
}

TEST_P(AdaptedModel, is_evaluated_whole_or_streamed) {
  expect_the_loss_of_autograd(1);
  config_.cluster.shards = 2;
  config_.cluster.share = job::Share::weights;
  expect_the_loss_of_autograd(2);
  use_the_test_device();
  expect_the_loss_of_autograd(2);
}

INSTANTIATE_TEST_SUITE_P(Frozen, AdaptedModel,
                         testing::Values(job::Compute::fp32, job::Compute::bf16),
                         [](const auto& of) { return std::string(job::to_string(of.param)); });

}  // namespace
}  // namespace teson::engine

// Every pass on every backend, under every kind of sharding. The model has frozen weights and
// low-rank adapters, and the reference is plain autograd over constants.
#include <atomic>
#include <cstdlib>
#include <string>
#include <tuple>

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
#include "teson/engine/flat_parameters.h"
#include "teson/engine/gradient_check.h"
#include "teson/engine/model_definition.h"
#include "teson/train/rank_fixture.h"
#include "teson/train/sharding/shared_arrays.h"
#include "tests/passes/module_stand_in.h"
#include "tests/test_device/test_device.h"

namespace teson::engine {
namespace {

// The pass, the backend and the compute dtype.
using Combination = std::tuple<std::string, std::string, job::Compute>;

class AdaptedModel : public testing::TestWithParam<Combination> {
 protected:
  static constexpr std::int64_t width = 512, words = 1024, layers = 3, rank = 4;
  static constexpr auto frozen = job::ParameterKind::frozen;
  static constexpr std::int64_t frozen_elements = words * width + layers * width * width;

  AdaptedModel() {
    // On several threads, a process's first tanh is sometimes less exact than later ones.
    at::set_num_threads(1);
    teson_open_device();
    config_.train.compute = std::get<job::Compute>(GetParam());
    if (pass_ == "eager") config_.train.engine = job::EngineKind::eager;
    if (std::get<1>(GetParam()) == "device") config_ = on_test_device(config_);
    device_ = take_device(config_.train).value();
    // Ranks of one process share the device, so their collectives are staged through the host.
    ::setenv("TESON_TEST_DEVICE_ALLOW_SYNC", "1", 1);
    config_.batch = {.sequences = 2, .sequence_length = 7};
    config_.cluster.buckets = {"layers.*"};
    batch_ = random_batch(config_, words);
    values_.push_back(
        {.name = "table.weight", .tensor = at::randn({words, width}), .kind = frozen});
    for (int i = 0; i < layers; ++i) {
      const auto name = [i](const char* last) { return fmt::format("layers.{}.{}", i, last); };
      values_.push_back({name("down"), at::randn({rank, width}) / 20});
      values_.push_back(
          {.name = name("weight"), .tensor = at::randn({width, width}) / 20, .kind = frozen});
      values_.push_back({name("up"), at::randn({width, rank}) / 20});
    }
    std::vector<at::Tensor> leaves, gradients, trained;
    for (const auto& value : values_) {
      leaves.push_back(value.tensor.to(scalar_type(config_.train.compute))
                           .clone()
                           .requires_grad_(value.kind != frozen));
    }
    const at::Tensor loss = loss_of(leaves, input_of(batch_));
    loss.backward();
    for (std::size_t i = 0; i < leaves.size(); ++i) {
      if (values_[i].kind == frozen) continue;
      gradients.push_back(leaves[i].grad().flatten().to(at::kFloat));
      trained.push_back(values_[i].tensor.flatten());
    }
    loss_ = loss.item<float>();
    gradient_ = at::cat(gradients);
    trained_ = at::cat(trained);
  }

  ~AdaptedModel() override { ::unsetenv("TESON_TEST_DEVICE_ALLOW_SYNC"); }

  static at::Tensor loss_of(const std::vector<at::Tensor>& weights, const at::Tensor& tokens) {
    at::Tensor x = at::embedding(weights[0], tokens.abs());
    for (std::size_t i = 1; i < weights.size(); i += 3)
      x = (at::linear(x, weights[i + 1]) + at::linear(at::linear(x, weights[i]), weights[i + 2]))
              .tanh();
    return x.to(at::kFloat).square().sum();
  }

  Result<std::unique_ptr<train::Engine>> make(const job::Config& config) {
    if (pass_ == "hooks") return make_with_hooks(config);
    std::vector<model::NamedParameter> parameters = values_;
    std::vector<at::Tensor> leaves;
    for (auto& parameter : parameters) {
      parameter.tensor = at::empty(parameter.tensor.sizes(), module_device(config.train, device_))
                             .requires_grad_(parameter.kind != frozen);
      leaves.push_back(parameter.tensor);
    }
    const auto draw = [this](std::size_t i, std::int64_t first, std::span<float> into) {
      read_values(values_[i], first, into);
      return Result<void>();
    };
    const auto loss = [leaves](const at::Tensor& tokens, bool) { return loss_of(leaves, tokens); };
    return make_engine(config, {parameters, loss, draw}, device_);
  }

  // Python lists the trained parameters first.
  Result<std::unique_ptr<train::Engine>> make_with_hooks(const job::Config& config) {
    std::vector<model::NamedParameter> listed = values_;
    std::ranges::stable_sort(listed, {}, &model::NamedParameter::kind);
    const auto loss = [this, listed](const auto& weights, const at::Tensor& tokens) {
      std::vector<at::Tensor> in_order;
      for (const auto& value : values_) {
        const auto found = std::ranges::find(listed, value.name, &model::NamedParameter::name);
        in_order.push_back(weights[static_cast<std::size_t>(found - listed.begin())]);
      }
      return loss_of(in_order, tokens);
    };
    const auto draw = [this, listed](std::size_t i, std::int64_t first, std::span<float> into) {
      read_values(listed[i], first, into);
    };
    return python::stand_in_engine(config, {listed, scalar_type(config.train.compute), loss, draw});
  }

  void read_values(const model::NamedParameter& of, std::int64_t first, std::span<float> into) {
    std::copy_n(of.tensor.const_data_ptr<float>() + first, into.size(), into.data());
    if (of.kind == frozen) drawn_ += std::ssize(into);
  }

  double tolerance() const { return config_.train.compute == job::Compute::bf16 ? 3e-2 : 1e-5; }

  // All ranks compute the same batch. `copies`: of the frozen weights, in all ranks together.
  void expect_the_gradient_of_autograd(int shards, job::Share share, int copies,
                                       int microbatches = 1) {
    SCOPED_TRACE(fmt::format("{} shards, {}", shards, job::to_string(share)));
    config_.cluster.shards = shards;
    config_.cluster.share = share;
    config_.batch.microbatches = microbatches;
    drawn_ = 0;
    const at::Tensor found = at::empty(gradient_.sizes());
    const auto body = [&](train::Replica& replica) {
      ASSERT_EQ(replica.engine().layout().elements, gradient_.numel());
      const train::Array sum = replica.arrays().allocate(static_cast<std::size_t>(found.numel()));
      for (int pass = 0; pass < 2 * microbatches; ++pass) {
        const int index = pass % microbatches;
        const auto result = replica.store().add_gradient(
            {batch_, index == 0, index + 1 == microbatches}, sum.get());
        ASSERT_TRUE(result) << result.error().message;
        EXPECT_NEAR(result->loss, loss_, tolerance() * loss_);
      }
      for (const auto& piece : replica.shard().pieces()) {
        replica.arrays().read(sum.get() + piece.place,
                              {found.mutable_data_ptr<float>() + piece.begin, piece.elements});
      }
    };
    train::test::on_each_rank(config_, shards, body,
                              [this](const job::Config& of, std::size_t) { return make(of); });
    const at::Tensor mean = found / (shards * microbatches);
    EXPECT_LT(((mean - gradient_).norm() / gradient_.norm()).item<double>(), tolerance());
    EXPECT_EQ(drawn_, copies * frozen_elements);
  }

  void expect_the_loss_of_autograd(int loads) {
    drawn_ = 0;
    const auto engine = make(config_).value();
    const auto read = [&](std::size_t first, std::span<float> into) {
      std::copy_n(trained_.const_data_ptr<float>() + first, into.size(), into.data());
      return Result<void>();
    };
    for (int checkpoint = 0; checkpoint < 2; ++checkpoint) {
      const auto evaluate =
          engine->backend().open_evaluation(*engine, config_.cluster, read).value();
      EXPECT_NEAR(evaluate(batch_).value().loss, loss_, tolerance() * loss_);
    }
    EXPECT_EQ(drawn_, loads * frozen_elements);
  }

  const std::string pass_ = std::get<0>(GetParam());
  job::Config config_;
  c10::Device device_ = c10::kCPU;
  data::Batch batch_;
  std::vector<model::NamedParameter> values_;
  float loss_ = 0;
  at::Tensor gradient_, trained_;
  std::atomic<std::int64_t> drawn_ = 0;
};

TEST_P(AdaptedModel, trains_with_whole_weights) {
  expect_the_gradient_of_autograd(1, job::Share::weights, 1);
  expect_the_gradient_of_autograd(2, job::Share::update, 2);
}

TEST_P(AdaptedModel, trains_with_sharded_gradients_and_weights) {
  if (pass_ == "eager" && device_.is_cpu()) {
    const auto engine = make(config_).value();
    const train::Group alone;
    const train::Shards shards(engine->layout(), {0, engine->layout().elements}, 1);
    const auto arrays = engine->backend().make_arrays(engine->layout());
    const auto store = train::SharedArrays::create(
        {{job::Share::weights, alone, *engine, *arrays, shards}, {}}, true);
    ASSERT_FALSE(store);
    EXPECT_TRUE(store.error().message.starts_with("cluster.share: expected \"update\""));
    return;
  }
  expect_the_gradient_of_autograd(2, job::Share::gradients, 2);
  // A pass that does not ask for its buckets needs all frozen weights.
  expect_the_gradient_of_autograd(2, job::Share::weights, pass_ == "eager" ? 2 : 1);
  const train::test::WithoutSharedMemory as_between_hosts;
  expect_the_gradient_of_autograd(4, job::Share::weights, pass_ == "eager" ? 4 : 1, 2);
}

TEST_P(AdaptedModel, is_evaluated_whole_or_streamed) {
  // The frozen weights stay from one checkpoint to the next only in host memory.
  expect_the_loss_of_autograd(device_.is_cpu() ? 1 : 2);
  config_.cluster.shards = 2;
  config_.cluster.share = job::Share::weights;
  expect_the_loss_of_autograd(device_.is_cpu() && pass_ == "eager" ? 1 : 2);
}

INSTANTIATE_TEST_SUITE_P(Passes, AdaptedModel,
                         testing::Combine(testing::Values("eager", "graph", "hooks"),
                                          testing::Values("cpu", "device"),
                                          testing::Values(job::Compute::fp32, job::Compute::bf16)),
                         [](const auto& of) {
                           return fmt::format("{}_{}_{}", std::get<0>(of.param),
                                              std::get<1>(of.param),
                                              job::to_string(std::get<2>(of.param)));
                         });

}  // namespace
}  // namespace teson::engine

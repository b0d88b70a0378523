// The graph pass beside libtorch's autograd: the same bits, pass after pass; with kernels of our
// own the same but for rounding.
#include <algorithm>
#include <cmath>
#include <cstddef>
#include <limits>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include <ATen/ops/embedding.h>
#include <ATen/ops/ones.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/engine/llama_engine.h"
#include "teson/graph/loops.h"
#include "teson/train/testing.h"

namespace teson::engine {
namespace {

constexpr std::size_t vocabulary = 300;

std::unique_ptr<train::Engine> make(job::Config config, job::EngineKind kind) {
  config.train.engine = kind;
  auto engine = llama_engine(config, vocabulary).value();
  train::test::load(*engine);
  return engine;
}

data::Batch batch_of(std::size_t rows, std::size_t width, std::uint64_t key) {
  data::Batch batch{.rows = rows, .width = width};
  CounterRandom random({key});
  for (std::size_t i = 0; i < rows * width; ++i)
    batch.tokens.push_back(static_cast<std::int64_t>(random.below(vocabulary)));
  return batch;
}

data::Batch with_masked_tokens(data::Batch batch) {
  for (std::size_t i = 0; i < batch.tokens.size(); i += 3)
    batch.tokens[i] = ~batch.tokens[i];
  return batch;
}

std::vector<float> zeros(const train::Engine& engine) {
  return std::vector<float>(static_cast<std::size_t>(engine.layout().elements));
}

void expect_equal_steps(const job::Config& config) {
  const auto eager = make(config, job::EngineKind::eager);
  const auto graph = make(config, job::EngineKind::debug);  // without kernels of our own
  EXPECT_EQ(graph->execution_class(), eager->execution_class());
  for (std::uint64_t step = 0; step < 3; ++step) {
    std::vector<float> expected = zeros(*eager), found = zeros(*graph);
    for (std::uint64_t microbatch = 0; microbatch < 2; ++microbatch) {
      const data::Batch batch = with_masked_tokens(batch_of(2, 17, 10 * step + microbatch));
      const float loss = train::test::add_gradient(*eager, batch, expected.data()).value();
      ASSERT_GT(loss, 0.0F);
      EXPECT_EQ(train::test::add_gradient(*graph, batch, found.data()).value(), loss);
    }
    ASSERT_EQ(found, expected);
    const data::Batch other = with_masked_tokens(batch_of(3, 9, step));
    EXPECT_EQ(train::test::loss(*graph, other).value(), train::test::loss(*eager, other).value());
    for (std::size_t i = 0; i < expected.size(); ++i) {
      eager->model().master().data()[i] -= 0.01F * expected[i];
      graph->model().master().data()[i] -= 0.01F * expected[i];
    }
    train::test::publish(*eager);
    train::test::publish(*graph);
  }
}

TEST(GraphPass, gives_the_bits_of_autograd) {
  job::Config config;
  expect_equal_steps(config);
  config.model.tied_head = false;
  config.train.compute = job::Compute::bf16;
  expect_equal_steps(config);
}

TEST(GraphPass, with_own_kernels_differs_by_rounding_alone_and_says_so) {
  const auto eager = make({}, job::EngineKind::eager), graph = make({}, job::EngineKind::graph);
  if (graph::loops() != nullptr) {
    EXPECT_NE(graph->execution_class(), eager->execution_class());
  }
  std::vector<float> expected = zeros(*eager), found = zeros(*graph);
  const data::Batch batch = batch_of(3, 40, 5);
  const float loss = train::test::add_gradient(*eager, batch, expected.data()).value();
  EXPECT_NEAR(train::test::add_gradient(*graph, batch, found.data()).value(), loss, 1e-5F * loss);
  for (const train::FlatEntry& entry : eager->layout().entries) {
    double difference = 0, length = 0;
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
      const auto place = static_cast<std::size_t>(i);
      difference += std::pow(found[place] - expected[place], 2);
      length += std::pow(expected[place], 2);
    }
    EXPECT_LT(std::sqrt(difference / length), 1e-5) << entry.name;
  }
}

// The other ranks of a group at their quickest: the weights that are asked for next are there at
// once. Those that the pass has not asked for are NaN.
struct Others final : train::PassBuckets {
  Others(train::Engine& engine, const std::vector<std::string>& modules)
      : cuts(engine.layout().buckets(modules)),
        running(zeros(engine)),
        whole(running),
        weights(engine.model().weights().trained),
        all(weights.begin(), weights.end()) {
    std::ranges::fill(weights, std::byte{0xff});
  }

  Result<void> gather(std::span<const std::size_t> wanted,
                      const std::optional<train::Lookup>& lookup) override {
    EXPECT_TRUE(expected.empty() || std::ranges::equal(expected, wanted));
    expected.assign(wanted.begin() + 1, wanted.end());
    if (lookup) {
      bring_rows(wanted.front(), *lookup);
    } else {
      bring(wanted.front());
    }
    if (wanted.size() > 1) bring(wanted[1]);
    held_max = std::max(held_max, held.size());
    return {};
  }
  void drop(std::size_t bucket) override {
    std::ranges::fill(part(weights, bucket), std::byte{0xff});
    held.erase(bucket);
  }
  Result<void> scatter(std::size_t bucket) override {
    std::ranges::copy(part(std::span(running), bucket), part(std::span(whole), bucket).begin());
    return {};
  }

  void bring(std::size_t bucket) {
    std::ranges::copy(part(std::span(all), bucket), part(weights, bucket).begin());
    held.insert(bucket);
  }
  void bring_rows(std::size_t bucket, const train::Lookup& lookup) {
    const std::size_t bytes = lookup.columns * (weights.size() / running.size());
    for (const std::int64_t row : lookup.rows) {
      const std::size_t first = static_cast<std::size_t>(row) * bytes;
      std::ranges::copy(part(std::span(all), bucket).subspan(first, bytes),
                        part(weights, bucket).subspan(first).begin());
    }
    has_looked_up = true;
  }
  template <typename T>
  std::span<T> part(std::span<T> array, std::size_t bucket) const {
    const std::size_t width = array.size() / running.size();
    const auto begin = static_cast<std::size_t>(cuts[bucket]) * width;
    return array.subspan(begin, static_cast<std::size_t>(cuts[bucket + 1]) * width - begin);
  }

  std::vector<std::int64_t> cuts;
  std::vector<float> running;  // the gradient that the pass adds to
  std::vector<float> whole;    // what it was when it was said to be whole
  std::span<std::byte> weights;
  std::vector<std::byte> all;
  std::set<std::size_t> held;
  std::size_t held_max = 0;
  std::vector<std::size_t> expected;  // what is asked for next
  bool has_looked_up = false;
};

void expect_equal_in_buckets(const data::Batch& batch) {
  const std::vector<std::string> blocks = {"model.layers.*"}, halves = {"*.mlp", "*.self_attn"};
  for (const auto compute : {job::Compute::fp32, job::Compute::bf16}) {
    for (const bool tied : {false, true}) {
      job::Config config;
      config.train.compute = compute;
      config.model.tied_head = tied;
      const auto plain = make(config, job::EngineKind::graph);
      std::vector<float> gradient = zeros(*plain);
      const float loss = train::test::add_gradient(*plain, batch, gradient.data()).value();
      for (const auto& modules : {blocks, halves}) {
        // What is computed again at once is a block.
        config.train.recompute =
            modules == blocks ? job::Recompute::full : job::Recompute::selective;
        const auto engine = make(config, job::EngineKind::graph);
        Others others(*engine, modules);
        const plan::Sharding sharding{.cuts = others.cuts};
        const auto result = engine->pass().run({.batch = batch,
                                                .weights = engine->model().weights(),
                                                .gradient = others.running.data(),
                                                .buckets = &others,
                                                .sharding = &sharding});
        EXPECT_EQ(result.value().loss, loss);
        EXPECT_EQ(others.whole, gradient);
        // The one in use and the next; a tied head stays.
        EXPECT_LE(others.held_max, tied ? 3U : 2U);
        EXPECT_GT(others.cuts.size(), 4U);
        // A head needs the whole table.
        EXPECT_EQ(others.has_looked_up, !tied);
      }
    }
  }
}

TEST(GraphPass, asks_for_the_weights_that_it_reads_and_says_when_a_gradient_is_whole) {
  expect_equal_in_buckets(batch_of(2, 17, 1));
}

TEST(GraphPass, sharding_does_not_change_the_bits_of_packed_documents) {
  data::Batch batch = batch_of(2, 7, 1);
  batch.positions = {0, 1, 2, 0, 1, 2, 3, 0, 0, 1, 2, 3, 0, 1};
  expect_equal_in_buckets(batch);
}

// Takes each part of the gradient when it is reported, and leaves NaN in its place.
struct Reports final : train::GradientListener {
  explicit Reports(const train::Engine& engine) : running(zeros(engine)), taken(running) {}
  void on_final(std::size_t begin, std::size_t end) override {
    if (end == last_layer_end) was_first_layer_zero_at_last_layer = running[first_layer] == 0;
    for (std::size_t i = begin; i < end; ++i)
      taken[i] = std::exchange(running[i], NAN);
  }
  std::vector<float> running, taken;
  std::size_t first_layer = 0, last_layer_end = 0;
  bool was_first_layer_zero_at_last_layer = false;
};

TEST(GraphPass, reports_each_gradient_once_it_is_final) {
  const data::Batch batch = batch_of(2, 17, 1);
  for (const bool tied : {false, true}) {
    job::Config config;
    config.model.layers = 2;
    config.model.tied_head = tied;
    config.train.compute = tied ? job::Compute::bf16 : job::Compute::fp32;
    const auto engine = make(config, job::EngineKind::graph);
    std::vector<float> expected = zeros(*engine);
    const float loss = train::test::add_gradient(*engine, batch, expected.data()).value();
    Reports reports(*engine);
    const auto* const first = engine->layout().find("model.layers.0.mlp.up_proj.weight");
    const auto* const last = engine->layout().find("model.layers.1.mlp.up_proj.weight");
    reports.first_layer = static_cast<std::size_t>(first->offset);
    reports.last_layer_end = static_cast<std::size_t>(last->offset + last->elements);
    const auto result = engine->pass().run({.batch = batch,
                                            .weights = engine->model().weights(),
                                            .gradient = reports.running.data(),
                                            .listener = &reports});
    EXPECT_EQ(result.value().loss, loss);
    EXPECT_EQ(reports.taken, expected);
    EXPECT_NE(expected[reports.first_layer], 0);
    EXPECT_TRUE(reports.was_first_layer_zero_at_last_layer);
  }
}

TEST(GraphPass, names_the_module_and_operator_of_the_first_nan) {
  const auto engine = make({}, job::EngineKind::debug);
  std::vector<float> gradient = zeros(*engine);
  const data::Batch batch = batch_of(2, 17, 1);
  ASSERT_TRUE(train::test::add_gradient(*engine, batch, gradient.data()));
  // So large that a product of two is infinite.
  const auto* const weight = engine->layout().find("model.layers.1.mlp.up_proj.weight");
  ASSERT_NE(weight, nullptr);
  for (std::int64_t i = 0; i < weight->elements; ++i)
    engine->model().master().data()[weight->offset + i] = 3e38F;
  train::test::publish(*engine);
  const auto loss = train::test::loss(*engine, batch);
  ASSERT_FALSE(loss);
  EXPECT_THAT(loss.error().message, testing::HasSubstr("model.layers.1.mlp.up_proj"));
  EXPECT_THAT(loss.error().message, testing::HasSubstr("aten::mm"));
  engine->model().master().data()[weight->offset] = std::numeric_limits<float>::quiet_NaN();
  train::test::publish(*engine);
  EXPECT_THAT(train::test::add_gradient(*engine, batch, gradient.data()).error().message,
              testing::HasSubstr("model.layers.1.mlp.up_proj.weight has it already"));
}

TEST(GraphPass, is_the_default_and_names_the_other_one_for_what_it_cannot_capture) {
  const auto weight = at::ones({vocabulary, 1}).set_requires_grad(true);
  const auto looks_at_numbers = [&](const at::Tensor& tokens, bool) {
    const at::Tensor loss = at::embedding(weight, tokens).sum();
    return loss.item<float>() > 0 ? loss : -loss;
  };
  const std::vector<model::NamedParameter> parameters = {{"block.weight", weight, true}};
  const data::Batch batch = batch_of(2, 3, 1);
  job::Config config;
  const auto graph = make_engine(config, {parameters, looks_at_numbers}).value();
  std::vector<float> gradient = zeros(*graph);
  const std::string message =
      train::test::add_gradient(*graph, batch, gradient.data()).error().message;
  for (const char* part : {"aten::_local_scalar_dense", "block.weight", "train.engine = \"eager\""})
    EXPECT_THAT(message, testing::HasSubstr(part));
  config.train.engine = job::EngineKind::eager;
  const auto eager = make_engine(config, {parameters, looks_at_numbers}).value();
  EXPECT_EQ(train::test::add_gradient(*eager, batch, gradient.data()).value(), 6.0F);
}

}  // namespace
}  // namespace teson::engine

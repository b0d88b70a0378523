// Packed batches are compared with their documents, run one by one through autograd in fp32.
#include <algorithm>
#include <cmath>
#include <memory>
#include <vector>

#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/engine/llama_engine.h"
#include "teson/train/testing.h"

namespace teson::engine {
namespace {

using job::EngineKind;

constexpr std::size_t packed_vocabulary = 50;

struct Packed {
  Packed(std::uint64_t seed, std::size_t width) : batch{.rows = 2, .width = width} {
    CounterRandom random({seed});
    while (batch.tokens.size() < batch.rows * width) {
      const std::size_t longest = random.below(3) == 0 ? 2 : width;
      const std::size_t room = width - batch.tokens.size() % width;
      data::Batch document{.rows = 1, .width = std::min(room, 1 + random.below(longest))};
      for (std::size_t i = 0; i < document.width; ++i) {
        const auto token = static_cast<std::int64_t>(random.below(packed_vocabulary));
        document.tokens.push_back(i == 0 || random.below(4) == 0 ? ~token : token);
        batch.tokens.push_back(document.tokens.back());
        batch.positions.push_back(static_cast<std::int64_t>(i));
      }
      if (document.width > 1) documents.push_back(document);
    }
  }
  data::Batch batch;
  std::vector<data::Batch> documents;
};

std::unique_ptr<train::Engine> packed_engine(job::Config config, EngineKind kind) {
  config.train.engine = kind;
  auto engine = llama_engine(config, packed_vocabulary).value();
  train::test::load(*engine);
  return engine;
}

struct Sums {
  Sums(train::Engine& engine, const std::vector<data::Batch>& batches)
      : gradient(static_cast<std::size_t>(engine.layout().elements)) {
    for (const data::Batch& batch : batches) {
      const auto added = train::test::add_gradient(engine, batch, gradient.data());
      EXPECT_TRUE(added) << added.error().message;
      loss += added.value_or(NAN);
    }
  }
  bool operator==(const Sums&) const = default;
  float loss = 0;
  std::vector<float> gradient;
};

void expect_near(const train::FlatLayout& layout, const Sums& found, const Sums& expected,
                 double tolerance) {
  EXPECT_NEAR(found.loss, expected.loss, tolerance * expected.loss);
  for (const train::FlatEntry& entry : layout.entries) {
    double difference = 0, length = 0;
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
      const auto place = static_cast<std::size_t>(i);
      difference += std::pow(found.gradient[place] - expected.gradient[place], 2);
      length += std::pow(expected.gradient[place], 2);
    }
    EXPECT_LT(std::sqrt(difference / length), tolerance) << entry.name;
  }
}

void expect_equal_to_documents(job::Config config, job::Compute compute, std::size_t width) {
  config.model.context = 1024;
  config.train.compute = job::Compute::fp32;
  const auto reference = packed_engine(config, EngineKind::eager);
  config.train.compute = compute;
  const auto eager = packed_engine(config, EngineKind::eager);
  const auto debug = packed_engine(config, EngineKind::debug);
  const auto graph = packed_engine(config, EngineKind::graph);
  config.train.recompute = job::Recompute::full;
  const auto recomputing = packed_engine(config, EngineKind::graph);
  const double tolerance = compute == job::Compute::bf16 ? 3e-2 : 1e-5;
  for (std::uint64_t seed = 0; seed < 4; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed << ", width " << width);
    const Packed packed(seed, width);
    const Sums expected(*reference, packed.documents);
    const Sums of_eager(*eager, {packed.batch}), of_graph(*graph, {packed.batch});
    expect_near(eager->layout(), of_eager, expected, tolerance);
    expect_near(graph->layout(), of_graph, expected, tolerance);
    EXPECT_EQ(Sums(*debug, {packed.batch}), of_eager);
    EXPECT_EQ(Sums(*recomputing, {packed.batch}), of_graph);
    for (train::Engine* engine : {eager.get(), debug.get(), graph.get()})
      EXPECT_NEAR(train::test::loss(*engine, packed.batch).value(), expected.loss,
                  tolerance * expected.loss);
  }
}

TEST(PackedDocuments, give_the_loss_and_gradients_of_separate_documents) {
  for (const std::size_t width : {9U, 500U})
    expect_equal_to_documents({}, job::Compute::fp32, width);
}

TEST(PackedDocuments, differ_from_separate_documents_by_rounding_in_bf16) {
  expect_equal_to_documents({}, job::Compute::bf16, 33);
}

TEST(PackedDocuments, keep_the_sliding_window_and_the_padding_token) {
  job::Config config;
  config.model.sliding_window = 20;
  config.model.padding_token = 2;
  config.model.query_key_norm = true;
  expect_equal_to_documents(config, job::Compute::fp32, 200);
}

// From 512 positions on, several tasks share a head of keys and values.
TEST(PackedDocuments, keep_the_sliding_window_in_long_sequences) {
  job::Config config;
  config.model.layers = 1;
  config.model.sliding_window = 150;
  expect_equal_to_documents(config, job::Compute::fp32, 600);
}

TEST(PackedDocuments, without_targets_give_no_loss_and_no_gradient) {
  data::Batch batch = Packed(0, 33).batch;
  for (std::int64_t& token : batch.tokens)
    token = std::min(token, ~token);
  for (const EngineKind kind : {EngineKind::eager, EngineKind::debug, EngineKind::graph}) {
    const auto engine = packed_engine({}, kind);
    EXPECT_EQ(Sums(*engine, {batch}), Sums(*engine, {}));
  }
}

TEST(SlidingWindow, applies_to_unpacked_sequences_in_every_engine) {
  job::Config config;
  config.model.sliding_window = 20;
  data::Batch batch = Packed(0, 65).batch;
  batch.positions.clear();
  const auto eager = packed_engine(config, EngineKind::eager);
  const Sums expected(*eager, {batch});
  EXPECT_NE(Sums(*packed_engine({}, EngineKind::eager), {batch}), expected);
  EXPECT_EQ(Sums(*packed_engine(config, EngineKind::debug), {batch}), expected);
  expect_near(eager->layout(), Sums(*packed_engine(config, EngineKind::graph), {batch}), expected,
              1e-5);
}

}  // namespace
}  // namespace teson::engine

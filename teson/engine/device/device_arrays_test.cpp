// Arrays on the test device beside those in host memory.
#include "teson/engine/device/device_arrays.h"

#include <bit>
#include <set>
#include <utility>
#include <vector>

#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/engine/device/test_support.h"
#include "teson/engine/device/torch_calls.h"
#include "teson/engine/devices.h"
#include "teson/engine/llama_engine.h"
#include "teson/train/optim/adamw.h"
#include "teson/train/optim/gradient_norm.h"
#include "teson/train/optim/muon.h"
#include "teson/train/optim/sgd.h"
#include "teson/train/testing.h"
#include "tests/test_device/test_device.h"

namespace teson::engine {
namespace {

constexpr std::size_t arrays_vocabulary = 300;

// An engine and the arrays of a trainer.
struct Side {
  explicit Side(std::unique_ptr<train::Engine> made)
      : engine(std::move(made)),
        arrays(engine->backend().make_arrays(engine->layout())),
        elements(static_cast<std::size_t>(engine->layout().elements)) {
    train::test::load(*engine);
    for (train::Array* array : {&weights, &gradient, &m, &v}) {
      *array = arrays->allocate(elements);
      arrays->clear(array->get(), elements);
    }
    arrays->write(engine->model().master(), weights.get());
  }
  const train::UpdateKernels& kernels() const { return *arrays->update_kernels(); }
  std::vector<float> read(float* array) const {
    std::vector<float> values(elements);
    arrays->read(array, values);
    return values;
  }

  std::unique_ptr<train::Engine> engine;
  std::unique_ptr<train::Arrays> arrays;
  std::size_t elements;
  train::Array weights, gradient, m, v;
};

// The parameter is train.fused_kernels.
class DeviceArraysTest : public testing::TestWithParam<bool> {
 protected:
  static job::Config make_config() {
    job::Config config;
    config.train.engine = job::EngineKind::eager;
    config.model.hidden = 512;  // matrices of whole blocks, and of parts of them
    config.train.fused_kernels = GetParam();
    return config;
  }
  void expect_equal(const char* what) {
    EXPECT_EQ(device_.read(device_.weights.get()), host_.read(host_.weights.get())) << what;
    EXPECT_EQ(device_.read(device_.m.get()), host_.read(host_.m.get())) << what;
    EXPECT_EQ(device_.read(device_.v.get()), host_.read(host_.v.get())) << what;
  }
  void SetUp() override {
    data::Batch batch{.rows = 2, .width = 17};
    CounterRandom random({5});
    for (std::size_t i = 0; i < batch.rows * batch.width; ++i)
      batch.tokens.push_back(static_cast<std::int64_t>(random.below(arrays_vocabulary)));
    ASSERT_TRUE(train::test::add_gradient(*host_.engine, batch, host_.gradient.get()));
    device_.arrays->write(host_.read(host_.gradient.get()), device_.gradient.get());
  }

  const job::Config config_ = make_config();
  Side host_{llama_engine(config_, arrays_vocabulary).value()};
  Side device_{llama_engine(on_test_device(config_), arrays_vocabulary).value()};
  const std::vector<train::FlatBlock>& blocks_ = host_.engine->layout().blocks;
};

TEST_P(DeviceArraysTest, optimizers_give_the_bits_of_ordinary_memory) {
  for (std::int64_t update = 1; update <= 3; ++update) {
    for (Side* side : {&host_, &device_}) {
      train::adamw_update(side->kernels(), blocks_,
                          train::adamw_step(config_.optimizer, 1e-2, update, 0.7F),
                          side->weights.get(), side->gradient.get(), side->m.get(), side->v.get());
    }
  }
  expect_equal("adamw");
  for (Side* side : {&host_, &device_}) {
    train::sgd_update(side->kernels(), blocks_, train::SgdStep{0.1F, 0.9F, 0.01F, 0.3F},
                      side->weights.get(), side->gradient.get(), side->m.get());
    train::average_update(side->kernels(), blocks_, side->gradient.get(), 3, side->weights.get());
    side->arrays->add(side->m.get(), side->gradient.get(), side->elements);
  }
  expect_equal("sgd and averages");
  for (Side* side : {&host_, &device_}) {
    const auto& matrix = side->engine->layout().entries.front();
    ASSERT_TRUE(train::muon_update(
        side->kernels(), matrix.shape[0], matrix.shape[1], train::MuonStep{0.1F, 0.9F, 0.01F, 0.3F},
        side->weights.get() + matrix.offset, side->gradient.get() + matrix.offset,
        side->m.get() + matrix.offset));
  }
  expect_equal("muon");
}

TEST_P(DeviceArraysTest, a_digest_depends_on_every_bit_and_place_but_not_on_other_pieces) {
  train::Arrays& arrays = *device_.arrays;
  float* const array = device_.weights.get();
  const auto alone = [&](std::span<const float> piece) {
    std::uint64_t digest = 0;
    arrays.digest({&piece, 1}, {&digest, 1});
    return digest;
  };
  std::vector<std::span<const float>> pieces;
  for (std::size_t i = 0; i < blocks_.size(); i += 2)
    pieces.emplace_back(array + blocks_[i].begin, array + blocks_[i].end);
  std::vector<std::uint64_t> together(pieces.size());
  arrays.digest(pieces, together);
  for (std::size_t i = 0; i < pieces.size(); ++i)
    EXPECT_EQ(together[i], alone(pieces[i])) << i;

  std::set<std::uint64_t> distinct;
  for (unsigned bit = 0; bit < 5 * 32; ++bit) {
    std::vector<float> values(5);
    values[bit / 32] = std::bit_cast<float>(1U << bit % 32);
    arrays.write(values, array);
    distinct.insert(alone({array, values.size()}));
  }
  EXPECT_EQ(distinct.size(), 5 * 32);
}

TEST_P(DeviceArraysTest, square_sums_differ_by_rounding_alone_and_not_by_who_asks) {
  std::vector<double> expected(blocks_.size()), found = expected, alone = expected;
  train::block_square_sums(host_.kernels(), blocks_, host_.gradient.get(), expected);
  train::block_square_sums(device_.kernels(), blocks_, device_.gradient.get(), found);
  for (std::size_t i = 0; i < blocks_.size(); ++i)
    EXPECT_NEAR(found[i], expected[i], 1e-13 * expected[i]) << i;
  const std::size_t half = blocks_.size() / 2;
  for (const auto& [first, count] : {std::pair(half, blocks_.size() - half), std::pair(0UL, half)})
    train::block_square_sums(device_.kernels(), std::span(blocks_).subspan(first, count),
                             device_.gradient.get(), std::span(alone).subspan(first, count));
  EXPECT_EQ(alone, found);
}

INSTANTIATE_TEST_SUITE_P(Fused, DeviceArraysTest, testing::Bool(),
                         testing::PrintToStringParamName());

std::unique_ptr<train::Arrays> plain_arrays(bool fused) {
  const c10::Device device = take_device(on_test_device({}).train).value();
  return device_arrays(
      device, 1,
      fused ? std::optional(train::ArrayKernels::load(gpu_of(device)).value()) : std::nullopt);
}

// NOLINTNEXTLINE(misc-no-recursion): it is the definition
float lane_tree_sum(const float* first, std::size_t terms, std::size_t stride) {
  if (terms == 1) return *first;
  const std::size_t left = std::bit_ceil(terms) / 2;
  return lane_tree_sum(first, left, stride) +
         lane_tree_sum(first + left * stride, terms - left, stride);
}

TEST(DeviceArrays, ordered_sums_follow_the_lane_tree_in_one_launch_for_64) {
  constexpr std::size_t sums = 70, stride = sums * 3;
  for (const bool fused : {false, true}) {
    const auto arrays = plain_arrays(fused);
    for (const std::size_t terms : {1, 2, 7, 64, 131}) {
      CounterRandom random({terms});
      std::vector<float> values(terms * stride), found(stride);
      for (float& value : values)
        value = 1e-3F * static_cast<float>(random.below(1 << 20)) - 500;
      const train::Array array = arrays->allocate(values.size());
      arrays->write(values, array.get());
      std::vector<train::OrderedSum> all;
      for (std::size_t i = 0; i < sums; ++i)
        all.push_back({{array.get() + 3 * i, i % 4}, array.get() + stride + 3 * i, stride});
      const std::size_t before = test_device::counters().fused_launches;
      arrays->sum_in_order(all, static_cast<int>(terms));
      if (fused && terms == 64) {
        EXPECT_EQ(test_device::counters().fused_launches - before, 2);
      }
      arrays->read(array.get(), found);
      for (std::size_t i = 0; i < stride; ++i) {
        const bool is_summed = i % 3 < i / 3 % 4;
        ASSERT_EQ(found[i], lane_tree_sum(&values[i], is_summed ? terms : 1, stride)) << terms;
      }
    }
  }
}

// A step digests the gradient, and an eighth of weights and moments.
TEST(DeviceArrays, a_fused_step_moves_under_50_bytes_a_parameter_and_digests_are_as_unfused) {
  constexpr std::size_t elements = 8 * train::flat_block;
  std::vector<float> values(4 * elements);
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = static_cast<float>(mix({i}) % 1000) - (i < 3 * elements ? 500.0F : 0);
  std::vector<train::FlatBlock> blocks;
  for (std::int64_t i = 0; i < 8; ++i)
    blocks.push_back({i * train::flat_block, (i + 1) * train::flat_block});
  std::set<std::uint64_t> digests;
  for (const bool fused : {false, true}) {
    const auto arrays = plain_arrays(fused);
    const train::Array array = arrays->allocate(values.size());
    float* const at = array.get();
    arrays->write(values, at);
    const std::size_t before = test_device::counters().fused_bytes;
    std::vector<double> sums(blocks.size());
    train::block_square_sums(*arrays->update_kernels(), blocks, at + elements, sums);
    const std::uint64_t of_gradient = train::digest_of(*arrays, {at + elements, elements - 1});
    train::adamw_update(*arrays->update_kernels(), blocks, train::adamw_step({}, 1e-2, 1, 1), at,
                        at + elements, at + 2 * elements, at + 3 * elements);
    digests.insert(mix({of_gradient, train::digest_of(*arrays, {at, 3 * elements / 8})}));
    const std::size_t bytes = test_device::counters().fused_bytes - before;
    // 28 for AdamW, 4 for the norm, 5.5 for digests, and in so small a model 2 for their keys.
    if (fused) {
      EXPECT_NEAR(static_cast<double>(bytes) / elements, 39.5, 0.01);
    }
  }
  EXPECT_EQ(digests.size(), 1);
}

}  // namespace
}  // namespace teson::engine

#include "teson/engine/flat_parameters.h"

#include <algorithm>
#include <cmath>
#include <span>

#include <ATen/Parallel.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/tensor.h>
#include <gtest/gtest.h>

#include "teson/model/language_model.h"
#include "teson/train/optim/adamw.h"
#include "teson/train/state/shards.h"

namespace teson::engine {
namespace {

struct Trainable {
  std::unique_ptr<model::LanguageModel> model;
  std::unique_ptr<FlatParameters> flat;
  std::vector<float> buffer;
};

job::ModelShape odd_shape(bool tied = true) {
  job::ModelShape shape;
  shape.vocabulary = 97, shape.dimension = 36, shape.heads = 6, shape.kv_heads = 3,
  shape.feed_forward = 53;
  shape.tied_head = tied;
  return shape;
}

std::unique_ptr<model::LanguageModel> make_model(bool tied = true) {
  at::set_num_threads(1);
  return model::LanguageModel::create(odd_shape(tied), {.seed = 2}).value();
}

Trainable make(job::Compute compute = job::Compute::fp32, bool tied = true) {
  Trainable all{make_model(tied), nullptr, {}};
  all.flat = FlatParameters::create(all.model->parameters(), compute).value();
  all.buffer.assign(static_cast<std::size_t>(all.flat->model()->layout().elements), 0.0F);
  all.flat->bind_gradients(all.buffer.data());
  return all;
}

at::Tensor tokens_of(std::int64_t key) {
  return at::arange(3 * 17, at::kLong).mul(key * 2 + 1).add(key).remainder(97).view({3, 17});
}

float* element(Trainable& all, const std::string& name, std::vector<float>& values) {
  return values.data() + all.flat->model()->layout().find(name)->offset;
}

std::vector<bool> outside_gaps(const train::FlatLayout& layout) {
  std::vector<bool> used(static_cast<std::size_t>(layout.elements), false);
  for (const train::FlatBlock& block : layout.blocks)
    std::fill(used.begin() + block.begin, used.begin() + block.end, true);
  return used;
}

double norm_of(const std::vector<float>& values) {
  double sum = 0;
  for (const float value : values)
    sum += static_cast<double>(value) * value;
  return std::sqrt(sum);
}

TEST(FlatParameters, the_module_shares_the_master_weights) {
  Trainable all = make();
  const auto fresh = make_model();
  ASSERT_EQ(all.flat->model()->layout().entries.size(), all.model->parameters().size());
  EXPECT_EQ(reinterpret_cast<std::uintptr_t>(all.flat->model()->master().data()) % 64, 0U);
  for (std::size_t i = 0; i < fresh->parameters().size(); ++i) {
    const train::FlatEntry& entry = all.flat->model()->layout().entries[i];
    const model::NamedParameter& parameter = all.model->parameters()[i];
    EXPECT_EQ(entry.name, parameter.name);
    EXPECT_EQ(entry.decay, parameter.decay);
    EXPECT_EQ(entry.shape, parameter.tensor.sizes().vec());
    EXPECT_EQ(parameter.tensor.const_data_ptr<float>(),
              all.flat->model()->master().data() + entry.offset);
    EXPECT_TRUE(at::equal(parameter.tensor, fresh->parameters()[i].tensor)) << entry.name;
  }
  const double before = all.model->loss_sum(tokens_of(1)).item<double>();
  for (std::int64_t i = 0; i < all.flat->model()->layout().elements; ++i)
    all.flat->model()->master().data()[i] *= 1.5F;
  all.flat->model()->publish(0, all.flat->model()->layout().elements);
  EXPECT_NE(all.model->loss_sum(tokens_of(1)).item<double>(), before);
}

// As ranks of a group do, each for its shard.
TEST(FlatParameters, weights_drawn_in_parts_are_those_that_a_model_comes_with) {
  job::ModelShape shape = odd_shape();
  shape.vocabulary = 5000;  // more than two blocks
  const auto whole = model::LanguageModel::create(shape, {.seed = 2}).value();
  const auto empty = model::LanguageModel::create(shape, {.seed = 2, .has_values = false}).value();
  for (const auto compute : {job::Compute::fp32, job::Compute::bf16}) {
    const auto expected = FlatParameters::create(whole->parameters()).value();
    const auto found = FlatParameters::create(
                           empty->parameters(), compute,
                           [&](std::size_t parameter, std::int64_t first, std::span<float> values) {
                             empty->draw(parameter, first, values);
                             return Result<void>();
                           })
                           .value();
    const train::Shards shards(found->model()->layout(), {0, found->model()->layout().elements}, 4);
    for (const int rank : {2, 0, 3, 1}) {
      const train::Shards::Piece piece = shards.pieces(rank).front();
      EXPECT_EQ(piece.begin > 0, rank > 0);
      ASSERT_TRUE(found->model()->load(static_cast<std::int64_t>(piece.begin),
                                       static_cast<std::int64_t>(piece.begin + piece.elements)));
    }
    EXPECT_TRUE(
        std::equal(expected->model()->master().data(),
                   expected->model()->master().data() + expected->model()->layout().elements,
                   found->model()->master().data()));
  }
}

TEST(FlatParameters, backward_leaves_the_plain_gradients_in_the_buffer) {
  for (const bool tied : {true, false}) {
    Trainable all = make(job::Compute::fp32, tied);
    const auto plain = make_model(tied);
    plain->loss_sum(tokens_of(1)).backward();
    all.model->loss_sum(tokens_of(1)).backward();
    all.flat->collect_gradients();
    const auto used = outside_gaps(all.flat->model()->layout());
    for (const model::NamedParameter& parameter : plain->parameters()) {
      const at::Tensor expected = parameter.tensor.grad().contiguous();
      const float* got = element(all, parameter.name, all.buffer);
      for (std::int64_t i = 0; i < expected.numel(); ++i)
        ASSERT_EQ(got[i], expected.const_data_ptr<float>()[i]) << parameter.name << " " << i;
    }
    for (std::size_t i = 0; i < all.buffer.size(); ++i)
      ASSERT_TRUE(used[i] || all.buffer[i] == 0.0F) << "a gap was written: " << i;
  }
}

TEST(FlatParameters, microbatches_add_up_in_order) {
  for (const auto compute : {job::Compute::fp32, job::Compute::bf16}) {
    Trainable all = make(compute);
    std::vector<float> parts[2] = {all.buffer, all.buffer}, both = all.buffer;
    for (int i = 0; i < 2; ++i) {
      all.flat->bind_gradients(parts[i].data());
      all.model->loss_sum(tokens_of(i)).backward();
      all.flat->collect_gradients();
    }
    all.flat->bind_gradients(both.data());
    for (int i = 0; i < 2; ++i) {
      all.model->loss_sum(tokens_of(i)).backward();
      all.flat->collect_gradients();
    }
    for (std::size_t i = 0; i < both.size(); ++i)
      ASSERT_EQ(both[i], parts[0][i] + parts[1][i]) << i;
    EXPECT_EQ(all.buffer, std::vector<float>(all.buffer.size(), 0.0F))
        << "a buffer that is no longer bound was written";
  }
}

TEST(FlatParameters, a_repeated_lane_gives_the_same_bits) {
  for (const auto compute : {job::Compute::fp32, job::Compute::bf16}) {
    Trainable all = make(compute), other = make(compute);
    std::vector<float> again(all.buffer.size());
    const auto lane = [](Trainable& which, std::vector<float>& buffer) {
      std::ranges::fill(buffer, 0.0F);
      which.flat->bind_gradients(buffer.data());
      at::Tensor loss = which.model->loss_sum(tokens_of(3));
      loss.backward();
      which.flat->collect_gradients();
      return loss.item<float>();
    };
    const float loss = lane(all, all.buffer);
    EXPECT_EQ(lane(all, again), loss);
    EXPECT_EQ(again, all.buffer);
    EXPECT_EQ(lane(other, again), loss);
    EXPECT_EQ(again, all.buffer);
  }
}

TEST(FlatParameters, bf16_rounds_the_master_weights_and_gives_gradients_close_to_fp32) {
  Trainable narrow = make(job::Compute::bf16), wide = make();
  for (const model::NamedParameter& parameter : narrow.model->parameters()) {
    EXPECT_EQ(parameter.tensor.scalar_type(), at::kBFloat16);
    EXPECT_TRUE(parameter.tensor.requires_grad());
  }
  for (Trainable* all : {&narrow, &wide}) {
    all->model->loss_sum(tokens_of(1)).backward();
    all->flat->collect_gradients();
  }
  std::vector<float> difference = narrow.buffer;
  for (std::size_t i = 0; i < difference.size(); ++i)
    difference[i] -= wide.buffer[i];
  EXPECT_LT(norm_of(difference), 0.02 * norm_of(wide.buffer));

  EXPECT_TRUE(
      std::equal(wide.flat->model()->master().data(),
                 wide.flat->model()->master().data() + wide.flat->model()->layout().elements,
                 narrow.flat->model()->master().data()));
  narrow.flat->model()->master().data()[0] = 1.0F + 0x1p-12F;
  narrow.flat->model()->publish(0, narrow.flat->model()->layout().elements);
  EXPECT_EQ(narrow.model->parameters()[0].tensor.flatten()[0].item<float>(), 1.0F);
}

TEST(FlatParameters, bf16_weights_are_rounded_as_libtorch_rounds_them) {
  // Every upper half, with lower halves around the tie.
  const at::Tensor upper = at::arange(1 << 16, at::kLong).mul(1 << 16).view({-1, 1});
  const at::Tensor lower = at::tensor({0, 1, 0x7fff, 0x8000, 0x8001, 0xffff}, at::kLong);
  const at::Tensor values = upper.add(lower).to(at::kInt).view(at::kFloat);
  const at::Tensor leaf = values.clone();
  ASSERT_TRUE(FlatParameters::create({{"all", leaf}}, job::Compute::bf16));
  const at::Tensor is_same = leaf.view(at::kShort).eq(values.to(at::kBFloat16).view(at::kShort));
  EXPECT_TRUE(at::equal(leaf.isnan(), values.isnan()));
  EXPECT_TRUE(is_same.logical_or(values.isnan()).all().item<bool>());
}

TEST(FlatParameters, training_on_one_batch_lowers_its_loss_and_keeps_gaps_zero) {
  for (const auto compute : {job::Compute::fp32, job::Compute::bf16}) {
    Trainable all = make(compute);
    std::vector<float> m(all.buffer.size(), 0.0F), v = m;
    double first = 0, last = 0;
    for (std::int64_t update = 1; update <= 40; ++update) {
      std::ranges::fill(all.buffer, 0.0F);
      at::Tensor loss = all.model->loss_sum(tokens_of(1));
      loss.backward();
      all.flat->collect_gradients();
      last = loss.item<double>() / 48;
      if (update == 1) first = last;
      const auto scale = static_cast<float>(1 / std::max(48.0, norm_of(all.buffer)));
      train::adamw_update(
          all.flat->model()->layout().blocks, train::adamw_step({}, 1e-2, update, scale),
          all.flat->model()->master().data(), all.buffer.data(), m.data(), v.data());
      all.flat->model()->publish(0, all.flat->model()->layout().elements);
    }
    EXPECT_NEAR(first, std::log(97.0), 0.1);
    EXPECT_LT(last, 0.5);
    const auto used = outside_gaps(all.flat->model()->layout());
    for (std::size_t i = 0; i < used.size(); ++i)
      ASSERT_TRUE(used[i] || all.flat->model()->master().data()[i] == 0.0F) << i;
  }
}

TEST(FlatParameters, refuses_models_it_cannot_flatten) {
  const auto double_model =
      model::LanguageModel::create(odd_shape(), {.dtype = at::kDouble}).value();
  EXPECT_EQ(FlatParameters::create(double_model->parameters()).error().kind, ErrorKind::invalid);
  const auto meta_model = model::LanguageModel::create(odd_shape(), {.device = c10::kMeta}).value();
  EXPECT_EQ(FlatParameters::create(meta_model->parameters()).error().kind, ErrorKind::invalid);
}

}  // namespace
}  // namespace teson::engine

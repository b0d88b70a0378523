#include "teson/model/flash_attention.h"

#include <cmath>

#include <ATen/ATen.h>
#include <gtest/gtest.h>
#include <torch/csrc/jit/frontend/function_schema_parser.h>

#include "teson/model/internal/attention_kernels.h"
#include "teson/model/internal/balanced_launches.h"
#include "teson/model/internal/call_operator.h"
#include "teson/model/key_value_cache.h"
#include "teson/model/language_model.h"

namespace teson::model {
namespace {

// The result is strided, like a view of the model's input.
at::Tensor packed_positions(std::int64_t batch, const std::vector<std::int64_t>& lengths) {
  std::vector<at::Tensor> ranges;
  for (const std::int64_t length : lengths)
    ranges.push_back(at::arange(length, at::kLong));
  return at::cat(ranges).view({batch, -1}).t().contiguous().t();
}

// Returns the output, the log-sum-exp and the three gradients by the definition, in float64.
std::vector<at::Tensor> naive_attention(const AttentionInputs& in, const at::Tensor& gradient) {
  const auto exact = [](const at::Tensor& x) {
    return x.to(at::kDouble).detach().requires_grad_();
  };
  const at::Tensor queries = exact(in.queries), keys = exact(in.keys), values = exact(in.values);
  const at::Tensor index = at::arange(queries.size(2)), distance = index.unsqueeze(1) - index;
  at::Tensor reach = in.host_positions.value_or(index.unsqueeze(0)).unsqueeze(1).unsqueeze(3);
  if (in.window > 0) reach = reach.clamp_max(in.window - 1);
  const at::Tensor mask = ((distance >= 0) & (distance <= reach)).to(at::kDouble).log();
  const std::int64_t group = queries.size(1) / keys.size(1);
  const double scale = in.scale.value_or(1 / std::sqrt(queries.size(3)));
  const at::Tensor scores = queries.matmul(keys.repeat_interleave(group, 1).mT()) * scale + mask;
  const at::Tensor mixed = scores.softmax(-1).matmul(values.repeat_interleave(group, 1));
  mixed.backward(gradient.to(at::kDouble));
  return {mixed, scores.logsumexp(-1), queries.grad(), keys.grad(), values.grad()};
}

torch::jit::Stack meta_attention(const AttentionInputs& in) {
  const at::Tensor queries = in.queries.to(at::kMeta), keys = in.keys.to(at::kMeta);
  auto results = call_operator("teson::flash_attention",
                               {queries, keys, keys, in.host_positions, in.window, in.scale});
  const auto gradients = call_operator("teson::flash_attention_backward",
                                       {queries, queries, keys, keys, results[0], results[1],
                                        in.host_positions, in.window, in.scale});
  results.insert(results.end(), gradients.begin(), gradients.end());
  return results;
}

std::vector<AttentionInputs> attention_cases(at::ScalarType dtype, std::int64_t size) {
  at::manual_seed(1);
  std::vector<AttentionInputs> cases;
  const auto add = [&](std::int64_t batch, std::int64_t length, std::int64_t kv_heads,
                       const std::vector<std::int64_t>& documents) {
    for (const std::int64_t window : {0, 1, 7, 135}) {
      // The queries are misaligned, the keys head-major, and the values strided in the last axis.
      const at::Tensor flat = at::randn({batch * length * 4 * size + 1}, dtype).slice(0, 1);
      cases.push_back({flat.view({batch, length, 4, size}).transpose(1, 2),
                       at::randn({batch, kv_heads, length, size}, dtype),
                       at::randn({batch, kv_heads, size, length}, dtype).mT(),
                       {},
                       window});
      if (!documents.empty()) cases.back().host_positions = packed_positions(batch, documents);
      if (window == 7) cases.back().scale = 0.2;
    }
  };
  add(2, 140, 2, {});
  add(1, 1, 1, {});
  add(1, 20, 4, {12, 8});
  add(2, 160, 2, {1, 7, 8, 143, 1, 160});
  add(1, 3, 1, {1, 1, 1});
  add(26, 20, 2, std::vector<std::int64_t>(260, 2));  // more documents than one launch takes
  return cases;
}

void expect_naive_results(bool fused, at::ScalarType dtype, std::int64_t size, double tolerance) {
  for (const AttentionInputs& in : attention_cases(dtype, size)) {
    SCOPED_TRACE(c10::str(dtype, in.keys.sizes(), " window ", in.window));
    const at::Tensor gradient = at::randn(in.queries.sizes(), dtype);
    const auto [mixed, log_sums] = (fused ? fused_attention : tiled_attention)(in);
    const auto [query, key, value] = (fused ? fused_attention_backward : tiled_attention_backward)(
        in, {mixed.contiguous(), log_sums.mT().contiguous().mT()}, gradient);
    const std::vector<at::Tensor> found{mixed, log_sums, query, key, value};
    const auto expected = naive_attention(in, gradient);
    const auto meta = meta_attention(in);
    for (std::size_t i = 0; i < found.size(); ++i) {
      ASSERT_EQ(found[i].sizes(), expected[i].sizes()) << i;
      EXPECT_TRUE(at::allclose(found[i].to(at::kDouble), expected[i], tolerance, tolerance)) << i;
      EXPECT_EQ(found[i].strides(), meta[i].toTensor().strides()) << i;
      EXPECT_EQ(found[i].dtype(), meta[i].toTensor().dtype()) << i;
    }
  }
}

TEST(FlashAttention, tiles_equal_the_definition_and_have_the_meta_strides) {
  expect_naive_results(/*fused=*/false, at::kDouble, 5, 1e-12);
  expect_naive_results(/*fused=*/false, at::kFloat, 8, 1e-5);
  expect_naive_results(/*fused=*/false, at::kBFloat16, 6, 2e-2);
}

// The kernels are the stand-ins in tests/test_device/flash_kernels.cpp.
TEST(FlashAttention, fused_kernels_equal_the_definition_and_have_the_meta_strides) {
  expect_naive_results(/*fused=*/true, at::kBFloat16, 8, 2e-2);
  EXPECT_THROW(fused_attention(attention_cases(at::kFloat, 8).front()), c10::Error);
  EXPECT_THROW(fused_attention(attention_cases(at::kBFloat16, 6).front()), c10::Error);
}

TEST(FlashAttention, balanced_launches_give_each_document_its_own_gradients) {
  at::manual_seed(1);
  const auto heads = [](std::int64_t count) {
    return at::randn({1, count, 1500, 8}, at::kBFloat16);
  };
  AttentionInputs in{heads(8), heads(2), heads(2), packed_positions(1, {9, 30, 1400, 1, 20, 40})};
  ASSERT_GT(balanced_launches(in.document_offsets(), 8, 0).size(), 1);
  const AttentionOutputs out = fused_attention(in);
  const at::Tensor gradient = heads(8);
  const auto [query, key, value] = fused_attention_backward(in, out, gradient);
  in.balanced = true;
  const auto [own_query, own_key, own_value] = fused_attention_backward(in, out, gradient);
  EXPECT_TRUE(query.equal(own_query) && key.equal(own_key) && value.equal(own_value));
}

TEST(FlashAttention, refuses_arguments_that_do_not_match) {
  const at::Tensor x = at::zeros({1, 4, 6, 8});
  for (const at::Tensor& keys : {x.narrow(1, 0, 3), x.narrow(2, 0, 5), x.to(at::kDouble), x[0]})
    EXPECT_THROW(flash_attention(x, keys, keys, {}, 0), c10::Error);
  EXPECT_THROW(flash_attention(x, x, x, packed_positions(1, {5}), 0), c10::Error);
  EXPECT_THROW(flash_attention(x, x, x, {}, -1), c10::Error);
}

TEST(FlashAttention, lists_operators_that_exist) {
  for (const std::string& name : flash_attention_operators())
    EXPECT_TRUE(c10::Dispatcher::singleton().findSchema(torch::jit::parseName(name))) << name;
}

// Returns the losses of a plain and a packed batch, their gradients, and logits from a cache.
std::vector<at::Tensor> llama_results(std::int64_t window, const ModelOptions& options) {
  at::manual_seed(1);
  const auto model = LanguageModel::create({.sliding_window = window}, options).value();
  const at::Tensor tokens = at::randint(512, {2, 13}, at::kLong);
  std::vector<at::Tensor> results{
      model->loss_sum(tokens),
      model->loss_sum(at::stack({tokens, packed_positions(2, {4, 9, 1, 12})}))};
  (results[0] + results[1]).backward();
  for (const NamedParameter& parameter : model->parameters())
    results.push_back(parameter.tensor.grad());
  KeyValueCache cache = model->make_cache(13);
  for (const at::Tensor& part : tokens.narrow(0, 0, 1).split(12, 1))
    results.push_back(model->read_on(part, cache));
  return results;
}

TEST(FlashAttention, a_llama_for_gpus_trains_and_generates_like_the_plain_one) {
  for (const std::int64_t window : {0, 5}) {
    for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16}) {
      const auto expected = llama_results(window, {.dtype = dtype});
      const auto found = llama_results(window, {.dtype = dtype, .for_gpu = true});
      for (std::size_t i = 0; i < found.size(); ++i) {
        const at::Tensor error = (found[i] - expected[i]).norm() / expected[i].norm();
        EXPECT_LT(error.item<double>(), dtype == at::kFloat ? 1e-5 : 2e-2) << window << " " << i;
      }
    }
  }
}

}  // namespace
}  // namespace teson::model

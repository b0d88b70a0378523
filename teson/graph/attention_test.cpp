#include <cmath>

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <gtest/gtest.h>

#include "teson/graph/test_loops.h"

namespace teson::graph {
namespace {

struct Sizes {
  std::int64_t length, size, heads, kv_heads;
  std::int64_t window = 0;
};

// Queries, keys, values and the gradient of the result, as projections leave them: heads side by
// side.
struct Tensors {
  explicit Tensors(const Sizes& sizes, double spread = 1) {
    const auto heads = [&](std::int64_t count) {
      return (at::randn({sizes.length, count, sizes.size}) * spread).transpose(0, 1);
    };
    queries = heads(sizes.heads);
    keys = heads(sizes.kv_heads);
    values = heads(sizes.kv_heads);
    gradient = heads(sizes.heads);
  }
  at::Tensor queries, keys, values, gradient;
};

struct Found {
  at::Tensor mixed, log_sums, queries, keys, values;
};

HeadStrides strides_of(const at::Tensor& tensor) {
  return {tensor.stride(0), tensor.stride(1)};
}

// Both directions by our loops, in memory that begins as NaN.
Found run(const Loops& loops, const Sizes& sizes, const Tensors& in) {
  const auto empty = [](const at::Tensor& like) {
    return at::full_like(like.transpose(0, 1).contiguous(), NAN).transpose(0, 1);
  };
  Found to{empty(in.queries), at::full({sizes.heads, sizes.length}, NAN), empty(in.queries),
           empty(in.keys), empty(in.values)};
  AttentionShape shape;
  shape.length = sizes.length;
  shape.size = sizes.size;
  shape.group = sizes.heads / sizes.kv_heads;
  shape.window = sizes.window;
  shape.scale = 1 / std::sqrt(static_cast<float>(sizes.size));
  shape.queries = shape.mixed = shape.mixed_gradient = shape.query_gradient =
      strides_of(in.queries);
  shape.keys = shape.values = shape.key_gradient = shape.value_gradient = strides_of(in.keys);
  shape.log_sums = strides_of(to.log_sums);
  for (const bool backward : {false, true}) {
    const at::Tensor memory = at::full({loops.attention_memory(shape, backward)}, NAN);
    for (std::int64_t head = 0; head < sizes.kv_heads; ++head) {
      const auto at = [&](const at::Tensor& tensor) {
        const std::int64_t first = tensor.size(0) == sizes.heads ? head * shape.group : head;
        return tensor.mutable_data_ptr<float>() + first * tensor.stride(0);
      };
      if (backward) {
        loops.attention_backward(
            shape,
            {at(in.gradient), at(in.queries), at(in.keys), at(in.values), at(to.mixed),
             at(to.log_sums), at(to.queries), at(to.keys), at(to.values)},
            memory.mutable_data_ptr<float>());
      } else {
        loops.attention_forward(
            shape, {at(in.queries), at(in.keys), at(in.values), at(to.mixed), at(to.log_sums)},
            memory.mutable_data_ptr<float>());
      }
    }
  }
  return to;
}

// The definition, by libtorch in float64.
Found exact(const Sizes& sizes, const Tensors& in) {
  const auto leaf = [](const at::Tensor& tensor) {
    return tensor.to(at::kDouble).detach().set_requires_grad(true);
  };
  const at::Tensor queries = leaf(in.queries), keys = leaf(in.keys), values = leaf(in.values);
  const std::int64_t group = sizes.heads / sizes.kv_heads;
  const at::Tensor all = at::ones({sizes.length, sizes.length}, at::kBool);
  const at::Tensor hidden = sizes.window > 0 ? all.triu(1) | all.tril(-sizes.window) : all.triu(1);
  const at::Tensor scores = (queries.matmul(keys.repeat_interleave(group, 0).transpose(1, 2)) /
                             std::sqrt(static_cast<double>(sizes.size)))
                                .masked_fill(hidden, -INFINITY);
  const at::Tensor mixed = scores.softmax(-1).matmul(values.repeat_interleave(group, 0));
  mixed.backward(in.gradient.to(at::kDouble));
  return {mixed.detach(), scores.logsumexp(-1).detach(), queries.grad(), keys.grad(),
          values.grad()};
}

void expect_near(const at::Tensor& found, const at::Tensor& expected, const char* name) {
  const double error = ((found.to(at::kDouble) - expected).norm() / expected.norm()).item<double>();
  EXPECT_LT(error, 2e-6) << name;
}

// Lengths around the blocks of queries (48) and of keys (384), sizes around vectors.
TEST(Attention, agrees_with_float64) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(5);
  for (const Loops* loops : loops_here()) {
    for (const Sizes& sizes :
         {Sizes{1, 8, 1, 1}, Sizes{5, 12, 2, 1}, Sizes{48, 64, 4, 2}, Sizes{49, 33, 3, 3},
          Sizes{128, 64, 4, 2}, Sizes{384, 16, 2, 2}, Sizes{385, 40, 2, 1}, Sizes{1000, 32, 2, 1},
          Sizes{200, 8, 2, 1, 2}, Sizes{300, 16, 2, 1, 49}, Sizes{300, 16, 1, 1, 98},
          Sizes{1000, 32, 2, 1, 400}}) {
      SCOPED_TRACE(testing::Message()
                   << loops->name << ", length " << sizes.length << ", window " << sizes.window);
      const Tensors in(sizes);
      const Found found = run(*loops, sizes, in), expected = exact(sizes, in);
      expect_near(found.mixed, expected.mixed, "mixed");
      expect_near(found.log_sums, expected.log_sums, "log sums");
      expect_near(found.values, expected.values, "gradient of values");
      if (sizes.length == 1) continue;  // one weight, which is 1: the others have no gradient
      expect_near(found.queries, expected.queries, "gradient of queries");
      expect_near(found.keys, expected.keys, "gradient of keys");
    }
  }
}

// Scores of several hundred, of which exp would overflow.
TEST(Attention, large_scores_are_no_trouble) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(6);
  for (const Loops* loops : loops_here()) {
    const Sizes sizes{500, 64, 1, 1};
    const Tensors in(sizes, 12);
    const Found found = run(*loops, sizes, in), expected = exact(sizes, in);
    const double error = (found.mixed - expected.mixed).abs().max().item<double>();
    EXPECT_LT(error, 1e-2);
    EXPECT_TRUE(at::isfinite(found.keys).all().item<bool>());
  }
}

}  // namespace
}  // namespace teson::graph

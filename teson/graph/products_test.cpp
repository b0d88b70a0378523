#include <map>
#include <string>
#include <vector>

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <gtest/gtest.h>

#include "teson/graph/test_loops.h"
#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

MatrixStrides strides_of(const at::Tensor& matrix) {
  return {matrix.stride(0), matrix.stride(1)};
}

// Sizes around those of tiles, panels and blocks; each matrix as it lies, and across; new results,
// and such that are added to.
TEST(Products, agree_with_float64) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(1);
  for (const Loops* loops : loops_here()) {
    std::vector<float> memory(static_cast<std::size_t>(loops->multiply_memory));
    for (const std::vector<std::int64_t>& size :
         std::vector<std::vector<std::int64_t>>{{1, 1, 1},
                                                {5, 3, 2},
                                                {6, 16, 8},
                                                {7, 17, 9},
                                                {47, 33, 256},
                                                {265, 15, 257},
                                                {530, 40, 600},
                                                {1061, 530, 17}}) {
      for (int way = 0; way < 8; ++way) {
        const std::int64_t rows = size[0], columns = size[1], inner = size[2];
        const at::Tensor left =
            (way & 1) != 0 ? at::randn({inner, rows}).t() : at::randn({rows, inner});
        const at::Tensor right =
            (way & 2) != 0 ? at::randn({columns, inner}).t() : at::randn({inner, columns});
        const bool add = (way & 4) != 0;
        // Beyond the result's columns lies what must not change.
        const at::Tensor whole = at::full({rows, columns + 3}, 7.0F);
        const at::Tensor result = whole.narrow(1, 0, columns);
        const at::Tensor exact = left.to(at::kDouble).mm(right.to(at::kDouble)) + (add ? 7.0 : 0.0);
        loops->multiply({.rows = rows,
                         .columns = columns,
                         .inner = inner,
                         .left = strides_of(left),
                         .right = strides_of(right),
                         .result = columns + 3,
                         .add = add},
                        left.const_data_ptr<float>(), right.const_data_ptr<float>(),
                        result.mutable_data_ptr<float>(), memory.data());
        const double error =
            ((result.to(at::kDouble) - exact).norm() / exact.norm()).item<double>();
        EXPECT_LT(error, 1e-6) << loops->name << at::IntArrayRef(size) << " way " << way;
        EXPECT_TRUE(whole.narrow(1, columns, 3).eq(7.0F).all().item<bool>()) << "way " << way;
      }
    }
  }
}

// As the left factor, `x` has rows of zeros, and the gradient has such rows and, turned, columns.
TEST(Products, skip_zeros_at_the_end_of_the_left_factor) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own on this CPU";
  at::manual_seed(2);
  const Model model = [](const at::Tensor& x, const Weights& w) {
    return at::linear(at::linear(x, w[0]), w[1]).square().sum();
  };
  const Trained trained(model, {{40, 24}, {33, 40}});
  for (const std::int64_t used : {0, 1, 37, 64}) {
    const at::Tensor x = at::randn({64, 24});
    x.narrow(0, used, 64 - used).mul_(0);  // some are -0
    Graph graph = trained.captured(x).value();
    ASSERT_TRUE(put_in_products(graph, loops()) && sort_nodes(graph));
    std::vector<float> found = run(trained, graph, x);
    const Reference exact(trained, x, at::kDouble);
    for (std::size_t i = 0; i < exact.weights.size(); ++i) {
      const at::Tensor& expected = exact.weights[i].grad();
      float* const gradient = found.data() + trained.parameters[i].position;
      EXPECT_LT(error_of(at::from_blob(gradient, expected.sizes()), expected), 1e-5) << used;
    }
  }
}

// Our fp32 products are only chosen on some CPUs, so the test puts them in.
TEST(Products, threads_share_them_and_an_embeddings_gradient_without_changing_bits) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own on this CPU";
  at::manual_seed(2);
  const Model model = [](const at::Tensor& tokens, const Weights& w) {
    return at::linear(at::embedding(w[0], tokens), w[1], w[2]).square().sum({0, 1});
  };
  const Trained trained(model, {{50, 256}, {200, 256}, {200}});
  const at::Tensor tokens = at::randint(50, {256}, at::kLong);
  Graph graph = trained.captured(tokens).value();
  ASSERT_TRUE(run_passes(graph, {"products", "attention", "fuse"}));
  ASSERT_TRUE(put_in_products(graph, loops()) && sort_nodes(graph));
  std::map<std::string, int> kernels;
  for (const Node& node : graph.nodes)
    ++kernels[node.name()];
  EXPECT_EQ(kernels["product"], 3);
  EXPECT_EQ(kernels["embedding_gradient"], 1);

  at::set_num_threads(3);
  std::vector<float> found = run(trained, graph, tokens);
  at::set_num_threads(1);
  EXPECT_EQ(run(trained, graph, tokens), found);
  const Reference exact(trained, tokens, at::kDouble);
  for (std::size_t i = 0; i < exact.weights.size(); ++i) {
    const at::Tensor& expected = exact.weights[i].grad();
    float* const gradient = found.data() + trained.parameters[i].position;
    EXPECT_LT(error_of(at::from_blob(gradient, expected.sizes()), expected), 1e-5) << i;
  }
}

}  // namespace
}  // namespace teson::graph

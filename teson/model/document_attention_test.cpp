#include "teson/model/document_attention.h"

#include <utility>
#include <vector>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "teson/graph/test_model.h"

namespace teson::model {
namespace {

// The definition, in float64. The longest document takes several blocks of masked queries.
TEST(DocumentAttention, equals_a_softmax_over_the_window_within_the_document) {
  at::manual_seed(1);
  std::vector<at::Tensor> ranges, squares;
  for (const std::int64_t length : {1, 7, 8, 900, 1}) {
    ranges.push_back(at::arange(length, at::kLong));
    squares.push_back(at::ones({length, length}, at::kDouble));
  }
  const at::Tensor positions = at::cat(ranges).unsqueeze(0);
  for (const std::int64_t window : {0, 1, 7, 600}) {
    SCOPED_TRACE(window);
    const at::Tensor causal = at::block_diag(squares).tril();
    const at::Tensor mask = (window > 0 ? causal.triu(1 - window) : causal).log();
    const at::Tensor in = at::randn({3, 1, 2, positions.size(1), 4}, at::kDouble).requires_grad_();
    const at::Tensor expected = (in[0].matmul(in[1].mT()) / 2 + mask).softmax(-1).matmul(in[2]);
    const at::Tensor found = document_attention(in[0], in[1], in[2], positions, window);
    EXPECT_TRUE(at::allclose(found, expected));
    const at::Tensor gradient = at::randn_like(expected);
    expected.backward(gradient);
    const at::Tensor expected_gradient = std::exchange(in.mutable_grad(), at::Tensor());
    found.backward(gradient);
    EXPECT_TRUE(at::allclose(in.grad(), expected_gradient));
  }
}

TEST(DocumentAttention, drops_the_weights_that_libtorch_drops) {
  const at::Tensor positions = at::cat({at::arange(9), at::arange(31)}).expand({2, 40});
  const at::Tensor mask = at::block_diag({at::ones({9, 9}), at::ones({31, 31})}).tril().triu(-19);
  const at::Tensor in = at::randn({2, 8, 40, 4}, at::kDouble).requires_grad_();
  const at::Tensor queries = in.slice(1, 0, 4), keys = in.slice(1, 4, 6), values = in.slice(1, 6);
  at::manual_seed(1);
  const at::Tensor expected =
      at::scaled_dot_product_attention(queries, keys, values, mask > 0, 0.3, false, {}, true);
  at::manual_seed(1);
  const at::Tensor found = document_attention(queries, keys, values, positions, 20, 0.3);
  EXPECT_TRUE(at::allclose(found, expected));
  const at::Tensor gradient = at::randn_like(expected);
  expected.backward(gradient, /*retain_graph=*/true);
  const at::Tensor expected_gradient = std::exchange(in.mutable_grad(), at::Tensor());
  found.backward(gradient);
  EXPECT_TRUE(at::allclose(in.grad(), expected_gradient));
}

// The longer document takes two blocks of keys, and several tasks share a head.
TEST(DocumentAttention, drops_the_same_weights_in_a_graph) {
  const at::Tensor positions = at::cat({at::arange(70), at::arange(460)}).repeat({2, 1});
  for (const std::int64_t window : {0, 150}) {
    const graph::Trained trained(
        [window](const at::Tensor& where, const graph::Weights& w) {
          return document_attention(w[0], w[1], w[2], where, window, 0.25)
              .square()
              .sum({0, 1, 2, 3});
        },
        {{2, 4, 530, 8}, {2, 2, 530, 8}, {2, 2, 530, 8}});
    graph::Graph graph = trained.captured(positions).value();
    ASSERT_TRUE(graph::run_passes(graph));
    at::manual_seed(1);
    std::vector<float> found = graph::run(trained, graph, positions);
    at::manual_seed(1);
    const graph::Reference exact(trained, positions, at::kDouble);
    for (std::size_t i = 0; i < exact.weights.size(); ++i) {
      const at::Tensor& expected = exact.weights[i].grad();
      float* const gradient = found.data() + trained.parameters[i].position;
      EXPECT_LT(graph::error_of(at::from_blob(gradient, expected.sizes()), expected), 1e-5) << i;
    }
  }
}

}  // namespace
}  // namespace teson::model

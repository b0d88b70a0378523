#include "teson/model/document_attention.h"

#include <utility>
#include <vector>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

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

}  // namespace
}  // namespace teson::model

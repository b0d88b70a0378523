#include <vector>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "teson/graph/test_loops.h"

namespace teson::graph {
namespace {

MatrixStrides strides_of(const at::Tensor& matrix) {
  return {matrix.stride(0), matrix.stride(1)};
}

// Sizes around those of tiles, panels and blocks; each matrix as it lies, and across; new results,
// and such that are added to.
TEST(Products, agree_with_float64) {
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
                                                {530, 40, 600}}) {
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

}  // namespace
}  // namespace teson::graph

// Muon's matrices, beside libtorch's singular values.
#include <vector>

#include <ATen/core/Tensor.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/linalg_svd.h>
#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/engine/torch_backend.h"

namespace teson::engine {
namespace {

TEST(Muon, keeps_directions_and_makes_all_of_them_about_as_long) {
  for (const auto& [rows, columns] : {std::pair{40L, 24L}, std::pair{24L, 40L}}) {
    CounterRandom random({7});
    std::vector<float> values(static_cast<std::size_t>(rows * columns));
    for (float& value : values)
      value = static_cast<float>(random.normal());
    const at::Tensor matrix = at::from_blob(values.data(), {rows, columns}, at::kFloat);
    const auto [u, s, vh] = at::linalg_svd(matrix.clone(), false);
    ASSERT_TRUE(orthogonalize(c10::kCPU, values.data(), rows, columns));
    const at::Tensor found = u.t().matmul(matrix).matmul(vh.t());
    const at::Tensor lengths = found.diagonal();
    // The bounds that Jordan et al. give for five steps.
    EXPECT_GT(lengths.min().item<float>(), 0.5F);
    EXPECT_LT(lengths.max().item<float>(), 1.5F);
    EXPECT_LT(found.sub(lengths.diag()).abs().max().item<float>(), 1e-4F);
  }
}

}  // namespace
}  // namespace teson::engine

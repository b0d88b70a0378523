#include "teson/graph/gpu/kernel_check.h"

#include <fmt/format.h>

namespace teson::graph::gpu {

Result<void> expect_same_bits(std::string_view kernel, const at::Tensor& found,
                              const at::Tensor& expected) {
  const at::Tensor fetched = found.cpu();
  const at::ScalarType bits = expected.itemsize() == 2   ? at::kShort
                              : expected.itemsize() == 4 ? at::kInt
                                                         : at::kLong;
  const at::Tensor is_same = fetched.view(bits)
                                 .eq(expected.view(bits))
                                 .logical_or(fetched.isnan().logical_and(expected.isnan()));
  const auto wrong = is_same.numel() - is_same.count_nonzero().item<std::int64_t>();
  if (wrong == 0) return {};
  return fail(ErrorKind::failed, fmt::format("{} differs from the host in {} of {} elements",
                                             kernel, wrong, is_same.numel()));
}

}  // namespace teson::graph::gpu

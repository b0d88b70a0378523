#include "teson/graph/gpu/gradient_operators.h"

#include <ATen/ops/embedding_dense_backward.h>
#include <ATen/ops/mm.h>
#include <ATen/ops/searchsorted.h>
#include <torch/library.h>

#include "teson/graph/internal/find_operator.h"

namespace teson::graph::gpu {
namespace {

void write_bf16_product(const at::Tensor& left, const at::Tensor& right, at::Tensor gradient) {
  if (gradient.dtype() == left.dtype()) {
    at::mm_out(gradient, left, right);
  } else {
    gradient.copy_(at::mm(left, right));
  }
}

// Each distinct token gets a row of a compact table: its first place among the sorted tokens. That
// keeps the order of libtorch's sums, and the host need not wait for the number of such rows.
void add_rows(const at::Tensor& rows, const at::Tensor& tokens, std::int64_t padding, bool scales,
              const at::Tensor& gradient) {
  const at::Tensor flat = tokens.flatten().to(at::kLong).contiguous();
  const std::int64_t count = flat.numel();
  at::Tensor places = at::searchsorted(std::get<0>(flat.sort()), flat);
  if (padding >= 0) places.masked_fill_(flat.eq(padding), count);
  const at::Tensor sums =
      at::embedding_dense_backward(rows.reshape({count, -1}), places, count + 1, count, scales)
          .index_select(0, places);
  // Equal tokens write equal rows.
  gradient.index_copy_(0, flat, gradient.index_select(0, flat).add_(sums));
}

TORCH_LIBRARY_FRAGMENT(teson, library) {
  constexpr auto key = c10::DispatchKey::CompositeExplicitAutograd;
  library.def("mm_(Tensor left, Tensor right, Tensor(a!) gradient) -> ()",
              torch::dispatch(key, &write_bf16_product));
  library.def(
      "add_rows_(Tensor rows, Tensor tokens, int padding, bool scales, Tensor(a!) gradient) -> ()",
      torch::dispatch(key, &add_rows));
}

}  // namespace

c10::OperatorHandle write_product_operator() {
  return find_operator("teson::mm_");
}

c10::OperatorHandle add_rows_operator() {
  return find_operator("teson::add_rows_");
}

}  // namespace teson::graph::gpu

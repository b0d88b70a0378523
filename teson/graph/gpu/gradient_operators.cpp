#include "teson/graph/gpu/gradient_operators.h"

#include <ATen/ops/embedding_dense_backward.h>
#include <ATen/ops/mm.h>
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

void add_rows_in_slices(const at::Tensor& rows, const at::Tensor& tokens, std::int64_t padding,
                        bool scales, const at::Tensor& gradient) {
  const auto from = rows.chunk(table_slices, -1), to = gradient.chunk(table_slices, -1);
  for (std::size_t i = 0; i < to.size(); ++i)
    to[i].add_(at::embedding_dense_backward(from[i], tokens, gradient.size(0), padding, scales));
}

TORCH_LIBRARY_FRAGMENT(teson, library) {
  constexpr auto key = c10::DispatchKey::CompositeExplicitAutograd;
  library.def("mm_(Tensor left, Tensor right, Tensor(a!) gradient) -> ()",
              torch::dispatch(key, &write_bf16_product));
  library.def(
      "add_rows_(Tensor rows, Tensor tokens, int padding, bool scales, Tensor(a!) gradient) -> ()",
      torch::dispatch(key, &add_rows_in_slices));
}

}  // namespace

c10::OperatorHandle write_product_operator() {
  return find_operator("teson::mm_");
}

c10::OperatorHandle add_rows_operator() {
  return find_operator("teson::add_rows_");
}

}  // namespace teson::graph::gpu

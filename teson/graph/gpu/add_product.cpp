#include "teson/graph/gpu/add_product.h"

#include <ATen/ops/addmm.h>
#include <ATen/ops/arange.h>
#include <torch/library.h>

#include "teson/graph/gpu/kernel_check.h"
#include "teson/graph/internal/find_operator.h"

namespace teson::graph::gpu {
namespace {

// libtorch has the mixed types for GPUs only, but the check against eager PyTorch runs a GPU's
// graph on the CPU.
void add_bf16_product(at::Tensor gradient, const at::Tensor& left, const at::Tensor& right) {
  if (gradient.is_cpu()) {
    gradient.addmm_(left.to(at::kFloat), right.to(at::kFloat));
  } else {
    at::addmm_out(gradient, gradient, left, right, at::kFloat);
  }
}

TORCH_LIBRARY_FRAGMENT(teson, library) {
  library.def("addmm_(Tensor(a!) gradient, Tensor left, Tensor right) -> ()");
  library.impl("addmm_",
               torch::dispatch(c10::DispatchKey::CompositeExplicitAutograd, &add_bf16_product));
}

}  // namespace

c10::OperatorHandle add_product_operator() {
  return find_operator("teson::addmm_");
}

Result<void> check_add_product(c10::Device device) {
  constexpr std::int64_t size = 64;
  return try_kernels([&] {
    const at::Tensor expected = at::arange(size * size, at::kFloat).view({size, size});
    const at::Tensor factor = expected.remainder(13).to(at::kBFloat16);
    const at::Tensor found = expected.to(device), on_device = factor.to(device);
    add_bf16_product(found, on_device.t(), on_device);
    add_bf16_product(expected, factor.t(), factor);
    return expect_same_bits("addmm with out_dtype", found, expected);
  });
}

}  // namespace teson::graph::gpu

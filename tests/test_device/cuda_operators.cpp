// A CPU stand-in for aten::addmm with out_dtype, which libtorch has for GPUs only.

#include <ATen/core/Tensor.h>
#include <ATen/ops/addmm.h>
#include <torch/library.h>

namespace teson::engine {
namespace {

at::Tensor& mixed_addmm_stand_in(const at::Tensor& self, const at::Tensor& left,
                                 const at::Tensor& right, at::ScalarType dtype,
                                 const at::Scalar& beta, const at::Scalar& alpha, at::Tensor& out) {
  TORCH_CHECK(left.scalar_type() == at::kBFloat16 && right.scalar_type() == at::kBFloat16 &&
                  dtype == at::kFloat && out.scalar_type() == dtype && self.scalar_type() == dtype,
              "the stand-in adds only a product in bf16 to fp32");
  return at::addmm_out(out, self, left.to(dtype), right.to(dtype), beta, alpha);
}

TORCH_LIBRARY_IMPL(aten, CPU, library) {
  library.impl("addmm.dtype_out", &mixed_addmm_stand_in);
}

}  // namespace
}  // namespace teson::engine

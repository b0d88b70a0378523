#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include "teson/base/error.h"

namespace teson::graph::gpu {

/// teson::addmm_(gradient, left, right) adds the product of two bf16 matrices to an fp32 gradient.
/// On a GPU that is one GEMM, without a bf16 product in between.
c10::OperatorHandle add_product_operator();

/// Tries it on small integers, whose sums are exact in any order. The error is `unusable`.
Result<void> check_add_product(c10::Device device);

}  // namespace teson::graph::gpu

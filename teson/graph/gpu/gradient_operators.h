#pragma once

#include <cstdint>

#include <ATen/core/dispatch/Dispatcher.h>

// Operators that write a parameter's gradient, which may be fp32 or bf16. The value is the same.
namespace teson::graph::gpu {

/// teson::mm_(left, right, gradient) overwrites a gradient with the bf16 product of two matrices.
/// For an fp32 gradient, it allocates that product.
c10::OperatorHandle write_product_operator();

/// teson::add_rows_(rows, tokens, padding, scales, gradient) adds aten::embedding_dense_backward to
/// a gradient. It allocates one of `table_slices` slices of the table's columns at a time.
c10::OperatorHandle add_rows_operator();
inline constexpr std::int64_t table_slices = 8;

}  // namespace teson::graph::gpu

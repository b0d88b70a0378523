#pragma once

#include <cstdint>

#include <ATen/core/Tensor.h>

namespace teson::model {

/// Causal attention within the documents of packed sequences, on the CPU. It is differentiable, and
/// its memory is linear in T.
///
/// `queries` and the result are [B, heads, T, size]; `keys` and `values` are [B, kv heads, T,
/// size]; all are fp32 or double. `positions` is int64 [B, T] and 0 where a document starts. A
/// query attends to at most `window` keys, its own included; 0 means no limit.
///
/// With `dropout`, from 0 to below 1, it draws the random numbers that libtorch's attention would,
/// and keeps a byte for each of the B · heads · T² weights.
///
/// It runs as the custom operators teson::document_attention and its _backward. A captured graph
/// is therefore valid for every layout of documents, and graph/attention.cpp can replace the two.
at::Tensor document_attention(const at::Tensor& queries, const at::Tensor& keys,
                              const at::Tensor& values, const at::Tensor& positions,
                              std::int64_t window, double dropout = 0);

}  // namespace teson::model

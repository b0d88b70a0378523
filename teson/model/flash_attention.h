#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include <ATen/core/Tensor.h>

namespace teson::model {

/// Causal attention as GPUs compute it. It is differentiable, runs on any device, never waits for
/// the device, and its memory is linear in T, beside cuDNN's bounded workspace.
/// Off the CPU, bf16 with a head size that is a multiple
/// of 8, up to 256, uses libtorch's FlashAttention-2 (Dao, 2023), or cuDNN where
/// cuda::CudnnAttention takes the shape. All else uses tiled matmuls.
///
/// `queries` and the result are [B, heads, T, size]; `keys` and `values` are [B, kv heads, T,
/// size]. Any strides are accepted, but inputs that are contiguous as [B, T, heads, size] are not
/// copied. The result and the gradients always have that layout. Other shapes throw c10::Error.
///
/// `host_positions` is int64 [B, T] on the CPU, and 0 where a document starts; without it each row
/// is one document. A query attends to at most `window` keys, its own included; 0 means no limit.
/// `scale` defaults to 1 / sqrt(size).
///
/// It runs as the custom operators teson::flash_attention and its _backward. Their result shapes do
/// not depend on the documents, so one captured graph serves every batch. The overload
/// _backward.balanced gives long documents launches of their own, and rounds differently.
at::Tensor flash_attention(const at::Tensor& queries, const at::Tensor& keys,
                           const at::Tensor& values,
                           const std::optional<at::Tensor>& host_positions, std::int64_t window,
                           std::optional<double> scale = std::nullopt);

/// The operators, other than views, that those two need on a device, as "aten::name.overload". The
/// default overload has no suffix.
std::vector<std::string> flash_attention_operators();

}  // namespace teson::model

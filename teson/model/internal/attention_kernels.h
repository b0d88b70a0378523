#pragma once

#include <cstdint>
#include <optional>
#include <tuple>
#include <vector>

#include <ATen/core/Tensor.h>

namespace teson::model {

/// The arguments of teson::flash_attention, as described in flash_attention.h.
struct AttentionInputs {
  at::Tensor queries, keys, values;
  std::optional<at::Tensor> host_positions;
  std::int64_t window = 0;
  std::optional<double> scale;
  bool balanced = false;  ///< of the backward pass: see balanced_launches.h

  bool packed() const { return host_positions && host_positions->defined(); }
  /// Where each document starts among the B·T tokens, followed by B·T (cu_seqlens).
  std::vector<std::int64_t> document_offsets() const;
};

/// The output, and each query's log-sum-exp: fp32 [B, heads, T], or double for inputs in double.
using AttentionOutputs = std::tuple<at::Tensor, at::Tensor>;
/// The gradients of the queries, keys and values.
using AttentionGradients = std::tuple<at::Tensor, at::Tensor, at::Tensor>;

/// [B, heads, T, size] as a contiguous [B, T, heads, size] that is aligned to 16 bytes.
at::Tensor token_major(const at::Tensor& tensor);

/// Uninitialized results with the strides that both implementations return.
AttentionOutputs empty_attention_outputs(const AttentionInputs& in);
AttentionGradients empty_attention_gradients(const AttentionInputs& in);

/// These call aten::_flash_attention_forward and _backward, which libtorch has for GPUs only.
AttentionOutputs fused_attention(const AttentionInputs& in);
AttentionGradients fused_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient);

/// These call cuDNN, if `suits_cudnn`.
bool suits_cudnn(const AttentionInputs& in);
AttentionOutputs cudnn_attention(const AttentionInputs& in);
AttentionGradients cudnn_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient);

/// These compute one block of queries at a time, in fp32 or double, without atomic additions.
AttentionOutputs tiled_attention(const AttentionInputs& in);
AttentionGradients tiled_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient);

}  // namespace teson::model

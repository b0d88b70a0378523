#pragma once

#include <array>
#include <compare>
#include <cstdint>
#include <map>
#include <mutex>

#include "teson/cuda/cudnn_api.h"
#include "teson/cuda/cudnn_graph.h"
#include "teson/cuda/runtime.h"

namespace teson::cuda {

/// Attention in bf16 or fp16 with as many keys as queries, and without a mask or dropout.
/// python/teson/common/kernels/attention.py repeats the structs of this file.
struct AttentionShape {
  std::int64_t batch = 0, heads = 0, kv_heads = 0, length = 0, head_size = 0;
  auto operator<=>(const AttentionShape&) const = default;
};

/// The tensors of a backward pass: the queries, keys, values, output and the output's gradient, and
/// then the gradients of the queries, keys and values. Each is [batch, heads, length, head size],
/// with a dense last axis, and with rows that are aligned to 16 bytes.
inline constexpr std::size_t attention_tensors = 8;

struct AttentionLayout {
  AttentionShape shape;
  std::array<std::array<std::int64_t, 3>, attention_tensors> strides{};  ///< in elements
  bool is_causal = false;
  bool is_fp16 = false;
  auto operator<=>(const AttentionLayout&) const = default;
};

struct AttentionBackward {
  AttentionLayout layout;
  std::array<void*, attention_tensors> tensors{};
  const float* log_sums = nullptr;  ///< each query's log-sum-exp: dense [batch, heads, length]
  float scale = 1;
};

/// cuDNN's deterministic backward pass of attention, which torch never asks for. It is the fastest
/// one that needs no package beside torch. Its forward pass is torch's own operator for cuDNN.
///
/// The pass stores the scores' gradient, and then multiplies that by the keys, instead of adding to
/// the queries' gradient atomically. So it runs on a few sequences or heads at a time.
/// Any thread may call it. Failures throw a DeviceError.
class CudnnAttention {
 public:
  /// That of this process's GPU, which `device` names in the first call. Null unless that is a
  /// Hopper GPU and torch has cuDNN 9.19 or newer.
  static CudnnAttention* of_gpu(int device);

  /// Whether to use cuDNN instead of FlashAttention. Only the shape decides, and never a timing.
  static bool takes(const AttentionShape& shape);
  /// The bytes of the scores' gradient, which is most of the workspace.
  static std::int64_t score_bytes(const AttentionShape& shape);

  /// The first call for a layout compiles its kernels, which can take a second.
  std::int64_t workspace_bytes(const AttentionLayout& layout);
  void backward(const AttentionBackward& call, void* workspace, Stream stream);

 private:
  CudnnAttention(const Runtime& gpu, const CudnnApi& api) : gpu_(gpu), api_(api) {}
  const CudnnGraph& graph_of(AttentionLayout layout);

  Runtime gpu_;
  CudnnApi api_;
  std::mutex mutex_;
  void* handle_ = nullptr;
  std::map<AttentionLayout, CudnnGraph> graphs_;
};

}  // namespace teson::cuda

#include <algorithm>
#include <cstddef>

#include <ATen/ops/_flash_attention_backward.h>
#include <ATen/ops/_flash_attention_forward.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>

#include "teson/model/internal/attention_kernels.h"
#include "teson/model/internal/balanced_launches.h"

namespace teson::model {
namespace {

// One call of the kernel, for a range of tokens if they are packed, and otherwise for all rows.
struct FlashLaunch {
  std::int64_t begin, end, longest;
  std::optional<at::Tensor> offsets;  // cu_seqlens, on the device
  // ROCm takes -1 literally, so these stay unset where no window applies.
  std::optional<std::int64_t> window_left, window_right;

  at::Tensor part(const at::Tensor& all) const { return all.slice(0, begin, end); }
};

std::vector<FlashLaunch> packed_launches(const AttentionInputs& in) {
  const std::vector<std::int64_t> offsets = in.document_offsets();
  std::vector<FlashLaunch> launches;
  const auto counts = in.balanced ? balanced_launches(offsets, in.queries.size(1), in.window)
                                  : std::vector<std::size_t>();
  for (std::size_t first = 0, count = 0; first + 1 < offsets.size(); first += count) {
    count = in.balanced ? counts[launches.size()]
                        : std::min(launch_documents_max, offsets.size() - 1 - first);
    // The pinned allocator does not reuse this block until the copy has run.
    const at::Tensor staged = at::empty({static_cast<std::int64_t>(count + 1)},
                                        at::dtype(at::kInt).pinned_memory(!in.queries.is_cpu()));
    auto* const offset = staged.mutable_data_ptr<std::int32_t>();
    offset[0] = 0;
    // A bound of 1 would select CUDA's decoding path, which reorders grouped heads.
    std::int64_t longest = 2;
    for (std::size_t i = 1; i <= count; ++i) {
      offset[i] = static_cast<std::int32_t>(offsets[first + i] - offsets[first]);
      longest = std::max<std::int64_t>(longest, offset[i] - offset[i - 1]);
    }
    launches.push_back({offsets[first], offsets[first + count], longest,
                        staged.to(in.queries.device(), at::kInt, /*non_blocking=*/true)});
  }
  return launches;
}

std::vector<FlashLaunch> launches_of(const AttentionInputs& in) {
  auto launches = in.packed() ? packed_launches(in)
                              : std::vector{FlashLaunch{0, in.queries.size(0), in.queries.size(2)}};
  for (FlashLaunch& launch : launches) {
    if (in.window == 0 || in.window >= launch.longest) continue;
    launch.window_left = in.window - 1;
    launch.window_right = 0;
  }
  return launches;
}

// [B, heads, T, size] becomes [B, T, heads, size], or [B·T, heads, size] for packed documents.
at::Tensor to_kernel_layout(const at::Tensor& tensor, const AttentionInputs& in) {
  const at::Tensor dense = token_major(tensor);
  return in.packed() ? dense.flatten(0, 1) : dense;
}

// The result is flat, so that its views have canonical strides even in axes of size 1.
at::Tensor join_flat(const std::vector<at::Tensor>& parts, std::int64_t axis) {
  return (parts.size() == 1 ? parts.front() : at::cat(parts, axis)).reshape(-1);
}

at::Tensor from_kernel_layout(const std::vector<at::Tensor>& parts, const at::Tensor& like) {
  return join_flat(parts, 0).view({like.size(0), like.size(2), -1, like.size(3)}).transpose(1, 2);
}

}  // namespace

AttentionOutputs fused_attention(const AttentionInputs& in) {
  const at::Tensor queries = to_kernel_layout(in.queries, in);
  const at::Tensor keys = to_kernel_layout(in.keys, in), values = to_kernel_layout(in.values, in);
  std::vector<at::Tensor> outputs, sums;
  for (const FlashLaunch& launch : launches_of(in)) {
    const auto results = at::_flash_attention_forward(
        launch.part(queries), launch.part(keys), launch.part(values), launch.offsets,
        launch.offsets, launch.longest, launch.longest, /*dropout_p=*/0, /*is_causal=*/true,
        /*return_debug_mask=*/false, in.scale, launch.window_left, launch.window_right);
    outputs.push_back(std::get<0>(results));
    sums.push_back(std::get<1>(results));
    TORCH_CHECK(!in.packed() || sums.back().dim() == 2,
                "packed documents need flash attention's log-sum-exp as [heads, tokens], found ",
                sums.back().sizes(), "; use a newer torch");
  }
  const std::int64_t batch = in.queries.size(0), length = in.queries.size(2);
  const at::Tensor log_sums = join_flat(sums, 1);
  return {from_kernel_layout(outputs, in.queries),
          in.packed() ? log_sums.view({-1, batch, length}).transpose(0, 1)
                      : log_sums.view({batch, -1, length})};
}

AttentionGradients fused_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient) {
  const auto& [mixed, log_sums] = out;
  const at::Tensor queries = to_kernel_layout(in.queries, in);
  const at::Tensor keys = to_kernel_layout(in.keys, in), values = to_kernel_layout(in.values, in);
  const at::Tensor output = to_kernel_layout(mixed, in), incoming = to_kernel_layout(gradient, in);
  // Without dropout the generator's state is not used, but ROCm takes its address.
  const at::Tensor rng_state = at::empty({2}, queries.options().dtype(at::kUInt64));
  std::vector<at::Tensor> query_parts, key_parts, value_parts;
  for (const FlashLaunch& launch : launches_of(in)) {
    const at::Tensor offsets = launch.offsets.value_or(at::Tensor());
    const at::Tensor sums =
        in.packed() ? log_sums.transpose(0, 1).flatten(1).slice(1, launch.begin, launch.end)
                    : log_sums;
    const auto [query, key, value] = at::_flash_attention_backward(
        launch.part(incoming), launch.part(queries), launch.part(keys), launch.part(values),
        launch.part(output), sums.contiguous(), offsets, offsets, launch.longest, launch.longest,
        /*dropout_p=*/0, /*is_causal=*/true, rng_state, /*unused=*/rng_state.select(0, 0), in.scale,
        launch.window_left, launch.window_right);
    query_parts.push_back(query);
    key_parts.push_back(key);
    value_parts.push_back(value);
  }
  return {from_kernel_layout(query_parts, in.queries), from_kernel_layout(key_parts, in.keys),
          from_kernel_layout(value_parts, in.values)};
}

}  // namespace teson::model

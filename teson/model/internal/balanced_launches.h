#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace teson::model {

/// CUDA's backward pass pads its fp32 accumulator by 128 tokens a document: 2 MiB for Llama 3 8B.
inline constexpr std::size_t launch_documents_max = 256;

/// Cuts packed documents into launches of FlashAttention's deterministic backward kernel, and
/// returns the number of documents in each. `offsets` are cu_seqlens.
///
/// That kernel gives each head of a document ⌈SMs / (documents · heads)⌉ thread blocks. Among many
/// short documents a long one so gets one block per head, and most SMs wait for it. The cuts
/// minimize an estimate of the time on an H100. They affect rounding, so they depend on no GPU.
std::vector<std::size_t> balanced_launches(std::span<const std::int64_t> offsets,
                                           std::int64_t heads, std::int64_t window);

}  // namespace teson::model

#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph::gpu {

/// Follows the passes, and gives gradients the operators of gradient_operators.h.
///
/// `is_only_pass`: a lane has one microbatch. A gradient that is one bf16 product is then rounded
/// to bf16, as autograd rounds it. So is the head's under a chunked loss, where keeping all chunks
/// for one product takes no more memory than adding them in fp32. Each choice depends on the
/// parameter alone, so that all layouts have the same bits.
void write_gradients(Graph& graph, bool is_only_pass);

/// Finds the buckets whose gradients all have bf16 values, and gives those gradients that type.
/// Returns the type of each bucket's gradient. No value changes.
std::vector<at::ScalarType> narrow_gradients(Graph& graph, std::span<const std::int64_t> cuts);

}  // namespace teson::graph::gpu

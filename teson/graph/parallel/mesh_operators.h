#pragma once

#include <cstdint>

#include <ATen/core/Tensor.h>

#include "teson/graph/graph.h"

namespace teson::graph {

// The operators of the namespace `mesh` move bytes between the ranks of a model-parallel model.
// They have only shape functions: ExecutorOptions::communicate carries them out. Sums are ordinary
// nodes after them, so no library decides their order.

enum class Axis : std::uint8_t { tensor, context };

/// Returns [parts, sizes of input…]: the contiguous inputs of all ranks of the axis.
at::Tensor all_gather(const at::Tensor& input, Axis axis, int parts);
/// Rank r gets input[r] of every rank, stacked likewise.
at::Tensor all_to_all(const at::Tensor& input, Axis axis);

/// Whether the node is one of these, or a mesh::send or mesh::receive of a pipeline stage.
bool communicates(const Node& node);
/// Of an all-gather or all-to-all.
Axis axis_of(const Node& node);

}  // namespace teson::graph

#pragma once

#include <cstddef>
#include <limits>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/graph/graph.h"

namespace teson::graph {

/// The names of the passes that round in another way than libtorch, as kernels of our own do.
/// Without them a graph gives libtorch's bits. They do nothing on processors for which there are no
/// such kernels.
std::vector<std::string> own_kernel_passes();

/// What one pass did.
struct PassReport {
  std::string name;
  double milliseconds = 0;
  std::size_t nodes = 0;  ///< after it, views not counted
};

/// Runs all passes but those named in `without`, and verifies the graph after each. `failed`: a
/// pass is wrong. `invalid`: there is no pass of such a name. `recomputed`: see recompute_blocks.
Result<std::vector<PassReport>> run_passes(Graph& graph,
                                           const std::vector<std::string>& without = {},
                                           int recomputed = std::numeric_limits<int>::max());

/// Nodes that cost time: no views.
std::size_t count_calls(const Graph& graph);

// The passes, each in a file of its name. A pass changes a graph into one that computes the same,
// and returns whether it changed anything. Nodes may be left in any order, and empty.

/// Removes what nobody reads, what was computed before, and copies that change nothing.
bool simplify(Graph& graph);

/// A loss over so many tokens that their logits would take much memory is computed for some tokens
/// at a time, with its gradient. On CPUs, tokens without a target are sorted to the end.
bool chunk_loss(Graph& graph);
/// The same without the sorting, whose kernel `partition` could not replay.
bool chunk_loss_in_order(Graph& graph);

/// Gradients are written in place: products add to them, and on CPUs an embedding row by row,
/// without a matrix between.
bool gradients(Graph& graph);

/// Products of matrices in fp32 become ours on AMD's processors, where libtorch's are slower.
bool products(Graph& graph);

/// Libtorch's causal attention, forward and backward, becomes ours, which is quicker. It computes
/// in fp32; what is bf16 is converted before and after.
bool attention(Graph& graph);

/// Dropout masks are drawn in bulk, with the bits that libtorch draws one by one.
bool dropout(Graph& graph);

/// For GPUs: causal attention, which a capture records with the CPU's kernel, becomes
/// teson::flash_attention.
bool flash_attention(Graph& graph);

/// For GPUs: the backward pass of packed attention gives long documents launches of their own.
bool balance_attention(Graph& graph);

/// For GPUs: libtorch's norms compute in fp32, as under autocast. In bf16, and outside training,
/// their CPU and GPU kernels return statistics of different types or shapes.
bool widen_norms(Graph& graph);

/// The backward pass computes all work within blocks (modules with a number for a name) again. Only
/// what enters a block is kept. For where memory is small: it takes as long as the forward pass.
/// It leaves out those of blocks_with_weights that follow the first `count`.
bool recompute_blocks(Graph& graph, int count = std::numeric_limits<int>::max());
/// The names of the blocks that read parameters, in the order of the forward pass.
std::vector<std::string> blocks_with_weights(const Graph& graph);

/// The backward pass computes element-wise work again, where its results follow from what is kept
/// anyway.
bool recompute(Graph& graph);

/// Element-wise work and sums that follow each other become regions: each is one kernel that goes
/// over its arrays once (region.h).
bool fuse(Graph& graph);

/// Removes nodes whose results nobody reads. A part of other passes.
bool remove_unread(Graph& graph);

/// Takes a value out of the sum by which alone it reaches a gradient, and returns that gradient, to
/// which the value's maker is now to add; no_value, and nothing has changed, if it is read in
/// another way. A part of other passes.
ValueId take_from_sum(Graph& graph, ValueId value);

}  // namespace teson::graph

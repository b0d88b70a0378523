#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// Along which dimensions an operator can be computed in parts, written as for einsum: dimensions
/// with the same label are split together. A result that lacks the label is a sum over it.
struct Signature {
  using Labels = std::vector<std::int64_t>;
  /// The label of a dimension that cannot be split.
  static constexpr std::int64_t whole = -1;

  std::vector<Labels> operands;  ///< for operands_of
  std::vector<Labels> results;
};

/// Unset for an operator of which nothing is known: every rank then computes all of it.
std::optional<Signature> signature_of(const Graph& graph, const Node& node);

/// It keeps the row-major order of its operand's elements.
bool is_reshape(const Node& node);
bool is_permutation(const Node& node);
/// A fused kernel, forward or backward. Its label 1 stands for the heads.
bool is_attention(const Node& node);

}  // namespace teson::graph

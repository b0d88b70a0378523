#pragma once

#include <cstdint>
#include <tuple>

#include <ATen/core/Tensor.h>

#include "teson/graph/parallel/placement.h"

namespace teson::graph {

/// Embedding and cross-entropy over a vocabulary of which each rank has `size` neighbouring tokens
/// (Shoeybi et al., 2019). Only a number for each row of the logits is exchanged.
class VocabularyPart {
 public:
  VocabularyPart(const Submesh& submesh, std::int64_t size) : submesh_(submesh), size_(size) {}

  /// The result is partial.
  at::Tensor embedding(const at::Tensor& table, const at::Tensor& tokens) const;
  /// Of this rank's rows, from a replicated gradient.
  at::Tensor embedding_backward(const at::Tensor& gradient, const at::Tensor& tokens,
                                std::int64_t padding) const;

  /// Both work along the last dimension, which is split.
  at::Tensor log_softmax(const at::Tensor& logits) const;
  at::Tensor log_softmax_backward(const at::Tensor& gradient, const at::Tensor& output) const;

  /// Targets for this rank's columns, with `ignored_target` for all others.
  at::Tensor targets(const at::Tensor& targets, std::int64_t ignore_index) const;
  static constexpr std::int64_t ignored_target = -(std::int64_t{1} << 40);

 private:
  /// Returns tokens counted from this rank's first, and which of them belong to other ranks.
  std::tuple<at::Tensor, at::Tensor> locate(const at::Tensor& tokens) const;

  Submesh submesh_;
  std::int64_t size_;
};

}  // namespace teson::graph

#include "teson/graph/parallel/vocabulary.h"

#include <limits>

#include <ATen/ops/embedding.h>
#include <ATen/ops/embedding_dense_backward.h>

namespace teson::graph {

// Tokens outside the vocabulary stay with the first or last rank, where operators refuse them.
std::tuple<at::Tensor, at::Tensor> VocabularyPart::locate(const at::Tensor& tokens) const {
  constexpr std::int64_t far = std::numeric_limits<std::int32_t>::max();
  const at::Tensor local = tokens.sub(submesh_.index * size_);
  const at::Tensor below = local.lt(submesh_.index == 0 ? -far : 0);
  return {local, below.logical_or(local.ge(submesh_.index + 1 == submesh_.parts ? far : size_))};
}

at::Tensor VocabularyPart::embedding(const at::Tensor& table, const at::Tensor& tokens) const {
  const auto [local, elsewhere] = locate(tokens);
  return at::embedding(table, local.masked_fill(elsewhere, 0))
      .masked_fill(elsewhere.unsqueeze(-1), 0);
}

at::Tensor VocabularyPart::embedding_backward(const at::Tensor& gradient, const at::Tensor& tokens,
                                              std::int64_t padding) const {
  const auto [local, elsewhere] = locate(tokens);
  const std::int64_t own_padding = padding - submesh_.index * size_;
  return at::embedding_dense_backward(
      gradient.masked_fill(elsewhere.unsqueeze(-1), 0), local.masked_fill(elsewhere, 0), size_,
      own_padding >= 0 && own_padding < size_ ? own_padding : -1, /*scale_grad_by_freq=*/false);
}

at::Tensor VocabularyPart::log_softmax(const at::Tensor& logits) const {
  const auto log_sum_exp = [](const at::Tensor& x, std::int64_t dimension) {
    const at::Tensor most =
        x.amax(dimension, /*keepdim=*/true).clamp_min(std::numeric_limits<float>::lowest());
    return x.sub(most).exp().sum(dimension, /*keepdim=*/true).log().add(most);
  };
  const at::Tensor by_rank = all_gather(log_sum_exp(logits, -1), submesh_.axis, submesh_.parts);
  return logits.add(log_sum_exp(by_rank, 0).squeeze(0).neg());
}

at::Tensor VocabularyPart::log_softmax_backward(const at::Tensor& gradient,
                                                const at::Tensor& output) const {
  const at::Tensor total =
      submesh_.redistribute(gradient.sum(-1, /*keepdim=*/true), Placement::partial(), {});
  return gradient.addcmul(output.exp(), total.neg());
}

at::Tensor VocabularyPart::targets(const at::Tensor& targets, std::int64_t ignore_index) const {
  const auto [local, elsewhere] = locate(targets);
  return local.masked_fill(elsewhere.logical_or(targets.eq(ignore_index)), ignored_target);
}

}  // namespace teson::graph

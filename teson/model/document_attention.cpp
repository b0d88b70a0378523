#include "teson/model/document_attention.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <optional>
#include <tuple>
#include <vector>

#include <ATen/ATen.h>
#include <torch/csrc/autograd/custom_function.h>
#include <torch/library.h>

#include "teson/model/internal/call_operator.h"

namespace teson::model {
namespace {

using at::Tensor;
using torch::autograd::AutogradContext;
using torch::autograd::variable_list;

constexpr double masked = -std::numeric_limits<double>::infinity();
// Queries past a document's first window need an explicit mask, whose height this bounds.
constexpr std::int64_t masked_queries_max = 256;

// The part of a row that one call of libtorch's flash attention computes.
struct Segment {
  std::int64_t row, first_key, first_query, end;

  Tensor queries(const Tensor& all) const {
    return all.narrow(0, row, 1).slice(2, first_query, end);
  }
  Tensor keys(const Tensor& all) const { return all.narrow(0, row, 1).slice(2, first_key, end); }

  // There is none where plain causal attention will do.
  std::optional<Tensor> mask(std::int64_t window, const at::TensorOptions& options) const {
    if (window == 0 || (first_key == first_query && end - first_key <= window)) return std::nullopt;
    const Tensor all = at::full({end - first_query, end - first_key}, masked, options);
    const std::int64_t diagonal = first_query - first_key;
    return all.triu(diagonal + 1) + all.tril(diagonal - window);
  }
};

std::vector<Segment> segments_of(const Tensor& positions, std::int64_t window) {
  std::vector<Segment> segments;
  if (positions.is_meta()) return segments;
  const auto position = positions.accessor<std::int64_t, 2>();
  const std::int64_t length = positions.size(1);
  for (std::int64_t row = 0; row < positions.size(0); ++row) {
    for (std::int64_t begin = 0, end = 1; end <= length; ++end) {
      if (end < length && position[row][end] != 0) continue;
      std::int64_t query = window == 0 ? end : std::min(end, begin + window);
      segments.push_back({row, begin, begin, query});
      for (; query < end; query += masked_queries_max)
        segments.push_back(
            {row, query + 1 - window, query, std::min(end, query + masked_queries_max)});
      begin = end;
    }
  }
  return segments;
}

// Libtorch's flash attention has no dropout, so then all weights are computed at once.
struct Weights {
  Weights(const Tensor& queries, const Tensor& few_keys, const Tensor& positions,
          std::int64_t window)
      : group(queries.size(1) / few_keys.size(1)),
        scale(1 / std::sqrt(static_cast<double>(queries.size(3)))),
        keys(few_keys.repeat_interleave(group, 1)) {
    const Tensor document = positions.eq(0).cumsum(1).unsqueeze(1);
    const Tensor causal = document.unsqueeze(3).eq(document.unsqueeze(2)).tril();
    const Tensor seen = window > 0 ? causal.triu(1 - window) : causal;
    scores = queries.matmul(keys.mT()).mul(scale).masked_fill(seen.logical_not(), masked);
  }

  std::int64_t group;
  double scale;
  Tensor keys, scores;
};

// Returns the output and each query's log-sum-exp.
std::tuple<Tensor, Tensor> attend(const Tensor& queries, const Tensor& keys, const Tensor& values,
                                  const Tensor& positions, std::int64_t window,
                                  const std::optional<Tensor>& kept, double dropout) {
  const Tensor mixed = at::empty_like(queries);
  const Tensor log_sums = at::empty(queries.sizes().slice(0, 3), queries.options());
  if (dropout > 0 && !queries.is_meta()) {
    const Weights all(queries, keys, positions, window);
    const Tensor weights = all.scores.softmax(-1) * *kept / (1 - dropout);
    return {mixed.copy_(weights.matmul(values.repeat_interleave(all.group, 1))),
            log_sums.copy_(all.scores.logsumexp(-1))};
  }
  for (const Segment& segment : segments_of(positions, window)) {
    const auto mask = segment.mask(window, queries.options());
    const auto [output, sums] = at::_scaled_dot_product_flash_attention_for_cpu(
        segment.queries(queries), segment.keys(keys), segment.keys(values), /*dropout_p=*/0,
        /*is_causal=*/!mask, mask);
    segment.queries(mixed).copy_(output);
    segment.queries(log_sums).copy_(sums);
  }
  return {mixed, log_sums};
}

std::tuple<Tensor, Tensor, Tensor> attend_backward(const Tensor& gradient, const Tensor& queries,
                                                   const Tensor& keys, const Tensor& values,
                                                   const Tensor& mixed, const Tensor& log_sums,
                                                   const Tensor& positions, std::int64_t window,
                                                   const std::optional<Tensor>& kept,
                                                   double dropout) {
  const Tensor query_gradient = at::empty_like(queries);
  const Tensor key_gradient = at::zeros_like(keys), value_gradient = at::zeros_like(values);
  if (dropout > 0 && !queries.is_meta()) {
    const Weights all(queries, keys, positions, window);
    const Tensor before = all.scores.softmax(-1), after = before * *kept / (1 - dropout);
    const Tensor slopes = (after * gradient.matmul(values.repeat_interleave(all.group, 1).mT()) -
                           before * (gradient * mixed).sum(-1, true)) *
                          all.scale;
    const auto joined = [&](const Tensor& x) { return x.unflatten(1, {-1, all.group}).sum(2); };
    return {query_gradient.copy_(slopes.matmul(all.keys)),
            key_gradient.copy_(joined(slopes.mT().matmul(queries))),
            value_gradient.copy_(joined(after.mT().matmul(gradient)))};
  }
  for (const Segment& segment : segments_of(positions, window)) {
    const auto mask = segment.mask(window, queries.options());
    const auto [query, key, value] = at::_scaled_dot_product_flash_attention_for_cpu_backward(
        segment.queries(gradient), segment.queries(queries), segment.keys(keys),
        segment.keys(values), segment.queries(mixed), segment.queries(log_sums), /*dropout_p=*/0,
        /*is_causal=*/!mask, mask);
    segment.queries(query_gradient).copy_(query);
    segment.keys(key_gradient).add_(key);
    segment.keys(value_gradient).add_(value);
  }
  return {query_gradient, key_gradient, value_gradient};
}

TORCH_LIBRARY(teson, library) {
  library.def(
      "document_attention(Tensor queries, Tensor keys, Tensor values, Tensor positions, "
      "int window, Tensor? kept, float dropout) -> (Tensor, Tensor)");
  library.def(
      "document_attention_backward(Tensor gradient, Tensor queries, Tensor keys, Tensor values, "
      "Tensor mixed, Tensor log_sums, Tensor positions, int window, Tensor? kept, float dropout) "
      "-> (Tensor, Tensor, Tensor)");
  for (const c10::DispatchKey key : {c10::DispatchKey::CPU, c10::DispatchKey::Meta}) {
    library.impl("document_attention", torch::dispatch(key, &attend));
    library.impl("document_attention_backward", torch::dispatch(key, &attend_backward));
  }
}

}  // namespace

struct DocumentAttention : torch::autograd::Function<DocumentAttention> {
  static Tensor forward(AutogradContext* context, const Tensor& queries, const Tensor& keys,
                        const Tensor& values, const Tensor& positions, std::int64_t window,
                        double dropout) {
    c10::IValue kept;
    if (dropout > 0) {
      const std::int64_t length = queries.size(2);
      kept = queries.new_empty({queries.size(0), queries.size(1), length, length}, at::kBool)
                 .bernoulli_(1 - dropout);
    }
    const auto results = call_operator("teson::document_attention",
                                       {queries, keys, values, positions, window, kept, dropout});
    context->save_for_backward(
        {queries, keys, values, results[0].toTensor(), results[1].toTensor(), positions});
    context->saved_data = {{"window", window}, {"kept", kept}, {"dropout", dropout}};
    return results[0].toTensor();
  }

  static variable_list backward(AutogradContext* context, const variable_list& gradients) {
    torch::jit::Stack arguments{gradients[0]};
    for (const Tensor& saved : context->get_saved_variables())
      arguments.emplace_back(saved);
    for (const char* name : {"window", "kept", "dropout"})
      arguments.push_back(context->saved_data[name]);
    const auto results = call_operator("teson::document_attention_backward", arguments);
    return {results[0].toTensor(), results[1].toTensor(), results[2].toTensor(), {}, {}, {}};
  }
};

Tensor document_attention(const Tensor& queries, const Tensor& keys, const Tensor& values,
                          const Tensor& positions, std::int64_t window, double dropout) {
  return DocumentAttention::apply(queries, keys, values, positions, window, dropout);
}

}  // namespace teson::model

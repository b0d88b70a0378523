#include <algorithm>
#include <cmath>
#include <cstddef>
#include <limits>

#include <ATen/OpMathType.h>
#include <ATen/ops/ones.h>

#include "teson/model/internal/attention_kernels.h"

namespace teson::model {
namespace {

constexpr std::int64_t tile_queries_max = 128;
constexpr std::int64_t tile_scores_max = 1 << 24;  // 64 MiB of fp32; a tile has at least one query

at::Tensor widened(const at::Tensor& tensor) {
  return tensor.to(at::toOpMathType(tensor.scalar_type()));
}

double score_scale(const AttentionInputs& in) {
  return in.scale.value_or(1 / std::sqrt(static_cast<double>(in.queries.size(3))));
}

// A block of queries of one document, with all the keys that they attend to.
struct QueryTile {
  std::int64_t row, first_key, first_query, end, kv_heads;

  // Returns [kv heads, keys, size].
  at::Tensor keys(const at::Tensor& all) const {
    return all.select(0, row).slice(1, first_key, end);
  }
  // Returns [kv heads, group · queries, size], so that no key is repeated for a group of heads.
  at::Tensor load(const at::Tensor& all) const {
    return widened(all.select(0, row).slice(1, first_query, end))
        .reshape({kv_heads, -1, all.size(3)});
  }
  void store(const at::Tensor& all, const at::Tensor& grouped) const {
    const at::Tensor target = all.select(0, row).slice(1, first_query, end);
    target.copy_(grouped.view_as(target));
  }

  // Returns [kv heads, group · queries, keys], with -infinity where a key is hidden.
  at::Tensor scores(const AttentionInputs& in) const {
    const at::Tensor all = load(in.queries).bmm(widened(keys(in.keys)).mT()).mul_(score_scale(in));
    const at::Tensor pairs =
        at::ones({end - first_query, end - first_key}, all.options().dtype(at::kBool));
    const at::Tensor by_head = all.view({-1, pairs.size(0), pairs.size(1)});
    const std::int64_t diagonal = first_query - first_key;
    constexpr double hidden = -std::numeric_limits<double>::infinity();
    by_head.masked_fill_(pairs.triu(diagonal + 1), hidden);
    if (in.window > 0) by_head.masked_fill_(pairs.tril(diagonal - in.window), hidden);
    return all;
  }
};

std::vector<QueryTile> tiles_of(const AttentionInputs& in) {
  const std::int64_t heads = in.queries.size(1), length = in.queries.size(2);
  const std::vector<std::int64_t> offsets = in.document_offsets();
  std::vector<QueryTile> tiles;
  for (std::size_t i = 0; i + 1 < offsets.size(); ++i) {
    const std::int64_t begin = offsets[i] % length, count = offsets[i + 1] - offsets[i];
    const std::int64_t reach = in.window > 0 ? std::min(in.window, count) : count;
    const std::int64_t keys_max = std::min(count, reach + tile_queries_max);
    const auto height =
        std::clamp<std::int64_t>(tile_scores_max / (heads * keys_max), 1, tile_queries_max);
    for (std::int64_t query = begin; query < begin + count; query += height)
      tiles.push_back({offsets[i] / length, std::max(begin, query + 1 - reach), query,
                       std::min(begin + count, query + height), in.keys.size(1)});
  }
  return tiles;
}

}  // namespace

AttentionOutputs tiled_attention(const AttentionInputs& in) {
  const auto [mixed, log_sums] = empty_attention_outputs(in);
  for (const QueryTile& tile : tiles_of(in)) {
    const at::Tensor scores = tile.scores(in), sums = scores.logsumexp(-1, /*keepdim=*/true);
    tile.store(mixed, scores.sub_(sums).exp_().bmm(widened(tile.keys(in.values))));
    tile.store(log_sums, sums);
  }
  return {mixed, log_sums};
}

AttentionGradients tiled_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient) {
  const auto& [mixed, log_sums] = out;
  const auto [query_gradient, key_gradient, value_gradient] = empty_attention_gradients(in);
  // Except for 16-bit inputs, these are the results themselves.
  const at::Tensor key_sum = widened(key_gradient.zero_());
  const at::Tensor value_sum = widened(value_gradient.zero_());
  for (const QueryTile& tile : tiles_of(in)) {
    const at::Tensor weights = tile.scores(in).sub_(tile.load(log_sums.unsqueeze(3))).exp_();
    const at::Tensor incoming = tile.load(gradient);
    const at::Tensor score_gradient = incoming.bmm(widened(tile.keys(in.values)).mT());
    score_gradient.sub_(incoming.mul(tile.load(mixed)).sum(-1, /*keepdim=*/true));
    score_gradient.mul_(weights).mul_(score_scale(in));
    tile.store(query_gradient, score_gradient.bmm(widened(tile.keys(in.keys))));
    tile.keys(key_sum).add_(score_gradient.mT().bmm(tile.load(in.queries)));
    tile.keys(value_sum).add_(weights.mT().bmm(incoming));
  }
  return {query_gradient, key_gradient.copy_(key_sum), value_gradient.copy_(value_sum)};
}

}  // namespace teson::model

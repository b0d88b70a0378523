#pragma once

// Included by sources that are compiled once for each instruction set; see vector.h.

#include "teson/graph/internal/matrix_tiles.h"
#include "teson/graph/loops.h"

namespace teson::graph {
namespace {

constexpr long query_block = 48;  // rows of scores that are kept
constexpr long key_block = 384;   // and columns; a multiple of both query_block and panel
constexpr long score_stride = key_block + panel;

/// One block of scores: `queries` rows from position `query` on, keys from position `key` on.
/// Row i sees the keys before `seen(i)`; what lies further right is never computed.
struct Block {
  long query, queries, key, keys;
  long seen(long row) const {
    const long count = query + row + 1 - key;
    return count < keys ? count : keys;
  }
};

/// The first query of a call's part. Later blocks cost more, so the parts take turns at being last.
inline long first_query(const AttentionShape& shape, long head) {
  return (shape.part + head) % shape.parts * query_block;
}

/// Where the key blocks start for the query block at `query`: shortly before its sliding window,
/// so that every query of the block attends to a key of the first one.
inline long first_key(const AttentionShape& shape, long query) {
  constexpr long alignment = 2 * query_block;
  static_assert(alignment % panel == 0 && alignment + query_block <= key_block);
  if (shape.window == 0 || query < shape.window) return 0;
  return (query + 1 - shape.window) / alignment * alignment;
}

/// Masks the scores of the keys that lie before each query's sliding window.
inline void mask_before_window(const Block& block, long window, float* scores) {
  if (window == 0) return;
  for (long row = 0; row < block.queries; ++row) {
    for (long i = 0; i < block.query + row + 1 - window - block.key; ++i)
      scores[row * score_stride + i] = -__builtin_inff();
  }
}

/// scores = left · rightᵀ for the keys that are seen; `right` is packed transposed, from key 0 on.
inline void multiply_scores(const Block& block, Left left, const float* right, long size,
                            float* scores) {
  right += block.key * size;
  for (long first = 0; first < block.keys; first += panel) {
    for (long row = 0; row < block.queries; row += tile_rows) {
      const long rows = block.queries - row < tile_rows ? block.queries - row : tile_rows;
      if (block.seen(row + rows - 1) <= first) continue;
      multiply_rows(rows, {left.at + row * left.row, left.row, left.column}, right + first * size,
                    0, size, scores + row * score_stride + first, score_stride, false);
    }
  }
}

/// result[queries, size] (+)= scores · right, where `right` is packed from key 0 on, a panel having
/// `length` rows.
inline void multiply_values(const Block& block, const float* scores, const float* right,
                            long length, long size, float* result, long stride, bool add) {
  for (long column = 0; column < size; column += panel) {
    const float* values = right + column * length + block.key * panel;
    for (long row = 0; row < block.queries; row += tile_rows) {
      const long rows = block.queries - row < tile_rows ? block.queries - row : tile_rows;
      multiply_rows(rows, {scores + row * score_stride, score_stride, 1}, values, 0,
                    block.seen(row + rows - 1), result + row * stride + column, stride, add);
    }
  }
}

/// result[keys, size] += scoresᵀ · right, where `right` holds the block's queries, packed.
inline void multiply_transposed(const Block& block, const float* scores, const float* right,
                                long size, float* result, long stride) {
  for (long column = 0; column < size; column += panel) {
    const float* values = right + column * block.queries;
    for (long key = 0; key < block.seen(block.queries - 1); key += tile_rows) {
      const long rest = block.seen(block.queries - 1) - key;
      const long first = block.key + key - block.query;  // the first query that sees this key
      multiply_rows(rest < tile_rows ? rest : tile_rows, {scores + key, 1, score_stride}, values,
                    first > 0 ? first : 0, block.queries, result + key * stride + column, stride,
                    true);
    }
  }
}

/// Scores become exp(scale · score - offset) up to `seen`, then zeros for as far as products read.
/// Returns their sum.
inline float exponentials(float* scores, long seen, float scale, float offset) {
  Vector total{};
  long i = 0;
  for (; i + width <= seen; i += width) {
    const Vector value = exponential(load(scores + i) * scale - offset);
    store(scores + i, value);
    total += value;
  }
  const Vector rest = exponential(load(scores + i) * scale - offset);
  const Vector value = places() < static_cast<std::int32_t>(seen - i) ? rest : Vector{};
  store(scores + i, value);
  store(scores + i + width, Vector{});
  return sum(total + value);
}

/// Applies dropout to one row of a block.
inline void drop(const AttentionShape& shape, long head, const Block& block, long row,
                 float* __restrict scores) {
  if (shape.kept == nullptr) return;
  const std::uint8_t* __restrict const kept = shape.kept + head * shape.kept_strides.head +
                                              (block.query + row) * shape.kept_strides.position +
                                              block.key;
  const long seen = block.seen(row);
  const float scale = shape.kept_scale;
  for (long i = 0; i < seen; ++i)
    scores[i] *= scale * static_cast<float>(kept[i]);
}

inline float largest(const float* scores, long seen) {
  const Vector lowest = all(-__builtin_inff());
  Vector value = lowest;
  long i = 0;
  for (; i + width <= seen; i += width)
    value = larger(load(scores + i), value);
  const Vector rest = load(scores + i);
  return largest(larger(places() < static_cast<std::int32_t>(seen - i) ? rest : lowest, value));
}

/// Cuts working memory into arrays that begin at cache lines.
struct Cutter {
  float* at;
  long used = 0;
  float* take(long count) {
    const long begin = used;
    used += round_up(count, 16);
    return at == nullptr ? nullptr : at + begin;
  }
};

struct ForwardMemory {
  ForwardMemory(const AttentionShape& shape, float* memory) : cutter{memory} {
    const long length = round_up(shape.length, panel), size = round_up(shape.size, panel);
    keys = cutter.take(length * shape.size);
    values = cutter.take(length * size);
    scores = cutter.take(query_block * score_stride);
    mixed = cutter.take(query_block * size);
  }
  Cutter cutter;
  float *keys, *values, *scores, *mixed;
};

/// Flash attention (Dao et al., 2022) for the query heads that share one head of keys and values:
/// of each row only the largest score and the sum so far are kept between blocks of keys.
void attention_forward(const AttentionShape& shape, const AttentionForward& at, float* memory) {
  const ForwardMemory work(shape, memory);
  const long size = shape.size, stride = round_up(size, panel);
  pack_transposed(at.keys, shape.keys.position, shape.length, size, work.keys);
  pack(at.values, shape.values.position, shape.length, size, work.values);
  for (long head = 0; head < shape.group; ++head) {
    for (long query = first_query(shape, head); query < shape.length;
         query += shape.parts * query_block) {
      const long rest = shape.length - query, queries = rest < query_block ? rest : query_block;
      const Left left{at.queries + head * shape.queries.head + query * shape.queries.position,
                      shape.queries.position, 1};
      float highest[query_block], total[query_block];
      const long start = first_key(shape, query);
      for (long key = start; key < query + queries; key += key_block) {
        const long keys = query + queries - key;
        const Block block{query, queries, key, keys < key_block ? keys : key_block};
        multiply_scores(block, left, work.keys, size, work.scores);
        mask_before_window(block, shape.window, work.scores);
        for (long row = 0; row < queries; ++row) {
          float* scores = work.scores + row * score_stride;
          const float before = highest[row];
          const float now = shape.scale * largest(scores, block.seen(row));
          highest[row] = key > start && before > now ? before : now;
          const float sum = exponentials(scores, block.seen(row), shape.scale, highest[row]);
          drop(shape, head, block, row, scores);
          if (key == start) {
            total[row] = sum;
            continue;
          }
          const float keep = __builtin_expf(before - highest[row]);
          total[row] = total[row] * keep + sum;
          for (long i = 0; i < stride; i += width)
            store(work.mixed + row * stride + i, load(work.mixed + row * stride + i) * keep);
        }
        multiply_values(block, work.scores, work.values, shape.length, size, work.mixed, stride,
                        key > start);
      }
      for (long row = 0; row < queries; ++row) {
        const long position = query + row;
        float* mixed = at.mixed + head * shape.mixed.head + position * shape.mixed.position;
        const float factor = 1.0F / total[row];
        for (long i = 0; i < size; ++i)
          mixed[i] = work.mixed[row * stride + i] * factor;
        at.log_sums[head * shape.log_sums.head + position * shape.log_sums.position] =
            highest[row] + __builtin_logf(total[row]);
      }
    }
  }
}

struct BackwardMemory {
  BackwardMemory(const AttentionShape& shape, float* memory) : cutter{memory} {
    const long length = round_up(shape.length, panel), size = round_up(shape.size, panel);
    keys_transposed = cutter.take(length * shape.size);
    values_transposed = cutter.take(length * shape.size);
    keys = cutter.take(shape.length * size);
    queries = cutter.take(query_block * size);
    mixed_gradient = cutter.take(query_block * size);
    weights = cutter.take(query_block * score_stride);
    slopes = cutter.take(query_block * score_stride);
    query_gradient = cutter.take(query_block * size);
    key_gradient = cutter.take(shape.length * size);
    value_gradient = cutter.take(shape.length * size);
  }
  Cutter cutter;
  float *keys_transposed, *values_transposed, *keys, *queries, *mixed_gradient, *weights, *slopes,
      *query_gradient, *key_gradient, *value_gradient;
};

inline float product(const float* a, const float* b, long count) {
  Vector total{};
  long i = 0;
  for (; i + width <= count; i += width)
    total += load(a + i) * load(b + i);
  if (i < count) total += load(a + i, count - i) * load(b + i, count - i);
  return sum(total);
}

inline void copy_rows(const float* from, long from_stride, long rows, long columns, float* to,
                      long to_stride) {
  for (long row = 0; row < rows; ++row)
    __builtin_memcpy(to + row * to_stride, from + row * from_stride,
                     static_cast<unsigned long>(columns) * 4);
}

/// The weights of a block are computed again from the logarithms of their sums.
void attention_backward(const AttentionShape& shape, const AttentionBackward& at, float* memory) {
  const BackwardMemory work(shape, memory);
  const long size = shape.size, stride = round_up(size, panel);
  pack_transposed(at.keys, shape.keys.position, shape.length, size, work.keys_transposed);
  pack_transposed(at.values, shape.values.position, shape.length, size, work.values_transposed);
  pack(at.keys, shape.keys.position, shape.length, size, work.keys);
  for (long i = 0; i < shape.length * stride; ++i)
    work.key_gradient[i] = work.value_gradient[i] = 0.0F;
  for (long head = 0; head < shape.group; ++head) {
    for (long query = first_query(shape, head); query < shape.length;
         query += shape.parts * query_block) {
      const long rest = shape.length - query, queries = rest < query_block ? rest : query_block;
      const float* q = at.queries + head * shape.queries.head + query * shape.queries.position;
      const float* gradient = at.mixed_gradient + head * shape.mixed_gradient.head +
                              query * shape.mixed_gradient.position;
      const float* mixed = at.mixed + head * shape.mixed.head + query * shape.mixed.position;
      pack(q, shape.queries.position, queries, size, work.queries);
      pack(gradient, shape.mixed_gradient.position, queries, size, work.mixed_gradient);
      const long start = first_key(shape, query);
      for (long key = start; key < query + queries; key += key_block) {
        const long keys = query + queries - key;
        const Block block{query, queries, key, keys < key_block ? keys : key_block};
        multiply_scores(block, {q, shape.queries.position, 1}, work.keys_transposed, size,
                        work.weights);
        mask_before_window(block, shape.window, work.weights);
        multiply_scores(block, {gradient, shape.mixed_gradient.position, 1}, work.values_transposed,
                        size, work.slopes);
        for (long row = 0; row < queries; ++row) {
          const float log_sum =
              at.log_sums[head * shape.log_sums.head + (query + row) * shape.log_sums.position];
          const float mean = product(gradient + row * shape.mixed_gradient.position,
                                     mixed + row * shape.mixed.position, size);
          float* weights = work.weights + row * score_stride;
          float* slopes = work.slopes + row * score_stride;
          exponentials(weights, block.seen(row), shape.scale, log_sum);
          drop(shape, head, block, row, slopes);
          const long read = round_up(block.seen(row) + 1, width) + width;
          for (long i = 0; i < read; i += width) {
            const Vector weight = load(weights + i);
            // Where nothing was computed, slopes may hold anything.
            store(slopes + i,
                  weight == 0.0F ? Vector{} : weight * (load(slopes + i) - mean) * shape.scale);
          }
          drop(shape, head, block, row, weights);
        }
        const long first = key * stride;
        multiply_transposed(block, work.weights, work.mixed_gradient, size,
                            work.value_gradient + first, stride);
        multiply_transposed(block, work.slopes, work.queries, size, work.key_gradient + first,
                            stride);
        multiply_values(block, work.slopes, work.keys, shape.length, size, work.query_gradient,
                        stride, key > start);
      }
      copy_rows(work.query_gradient, stride, queries, size,
                at.query_gradient + head * shape.query_gradient.head +
                    query * shape.query_gradient.position,
                shape.query_gradient.position);
    }
  }
  copy_rows(work.key_gradient, stride, shape.length, size, at.key_gradient,
            shape.key_gradient.position);
  copy_rows(work.value_gradient, stride, shape.length, size, at.value_gradient,
            shape.value_gradient.position);
}

long attention_memory(const AttentionShape& shape, bool backward) {
  return backward ? BackwardMemory(shape, nullptr).cutter.used
                  : ForwardMemory(shape, nullptr).cutter.used;
}

}  // namespace
}  // namespace teson::graph

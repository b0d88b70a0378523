#pragma once

// Included by sources that are compiled once for each instruction set; see vector.h.

#include "teson/graph/internal/round_up.h"
#include "teson/graph/internal/vector.h"

namespace teson::graph {
namespace {

/// Products of matrices are computed in tiles whose sums stay in registers.
constexpr long panel = 2 * width;  // columns of a tile
constexpr long tile_rows = 6;

/// The side of the squares that are transposed in registers.
constexpr long square = 8;

/// `square` rows of as many numbers -> columns, `panel` apart.
inline void transpose(const float* from, long stride, float* to) {
  using Row [[gnu::vector_size(square * 4)]] = float;
  // Pairs of rows, then of pairs, then of halves.
  Row a[8], b[8];
  for (long i = 0; i < 8; ++i)
    __builtin_memcpy(&a[i], from + i * stride, sizeof(Row));
  for (long i = 0; i < 8; i += 2) {
    b[i] = __builtin_shufflevector(a[i], a[i + 1], 0, 8, 1, 9, 4, 12, 5, 13);
    b[i + 1] = __builtin_shufflevector(a[i], a[i + 1], 2, 10, 3, 11, 6, 14, 7, 15);
  }
  for (long i = 0; i < 8; i += 4) {
    for (long j = 0; j < 2; ++j) {
      const Row left = b[i + j], right = b[i + j + 2];
      a[i + 2 * j] = __builtin_shufflevector(left, right, 0, 1, 8, 9, 4, 5, 12, 13);
      a[i + 2 * j + 1] = __builtin_shufflevector(left, right, 2, 3, 10, 11, 6, 7, 14, 15);
    }
  }
  for (long i = 0; i < 4; ++i) {
    const Row low = __builtin_shufflevector(a[i], a[i + 4], 0, 1, 2, 3, 8, 9, 10, 11);
    const Row high = __builtin_shufflevector(a[i], a[i + 4], 4, 5, 6, 7, 12, 13, 14, 15);
    __builtin_memcpy(to + i * panel, &low, sizeof(Row));
    __builtin_memcpy(to + (i + 4) * panel, &high, sizeof(Row));
  }
}

/// rows × columns -> panels of `panel` columns, each [rows, panel]; the last one filled with zeros.
inline void pack(const float* from, long stride, long rows, long columns, float* to) {
  for (long first = 0; first < columns; first += panel) {
    const long count = columns - first < panel ? columns - first : panel;
    for (long row = 0; row < rows; ++row, to += panel) {
      const float* source = from + row * stride + first;
      if (count == panel) {
        store(to, load(source));
        store(to + width, load(source + width));
      } else {
        for (long i = 0; i < panel; ++i)
          to[i] = i < count ? source[i] : 0.0F;
      }
    }
  }
}

/// The same of the transposed matrix: the panels' columns are the rows of `from`.
inline void pack_transposed(const float* from, long stride, long rows, long columns, float* to) {
  for (long first = 0; first < rows; first += panel, to += columns * panel) {
    const bool whole = first + panel <= rows;
    long column = 0;
    for (; whole && column + square <= columns; column += square) {
      for (long i = 0; i < panel; i += square)
        transpose(from + (first + i) * stride + column, stride, to + column * panel + i);
    }
    for (; column < columns; ++column) {
      for (long i = 0; i < panel; ++i)
        to[column * panel + i] = first + i < rows ? from[(first + i) * stride + column] : 0.0F;
    }
  }
}

/// A matrix of which element (i, k) is at[i * row + k * column].
struct Left {
  const float* at;
  long row, column;
};

/// c[Rows, panel] (+)= left[Rows, from … to) · right[from … to, panel].
template <int Rows>
inline void multiply_tile(Left left, const float* right, long from, long to, float* c, long stride,
                          bool add) {
  // It is needed at the end, and may be far away.
  for (int i = 0; add && i < Rows; ++i) {
    __builtin_prefetch(c + i * stride, 1);
    __builtin_prefetch(c + i * stride + panel - 1, 1);
  }
  Vector sums[Rows][2] = {};
  const float* a = left.at + from * left.column;
  const float* b = right + from * panel;
#pragma GCC unroll 4
  for (long k = from; k < to; ++k, a += left.column, b += panel) {
    const Vector first = load(b), second = load(b + width);
#pragma GCC unroll 8
    for (int i = 0; i < Rows; ++i) {
      const Vector factor = all(a[i * left.row]);
      sums[i][0] += factor * first;
      sums[i][1] += factor * second;
    }
  }
#pragma GCC unroll 8
  for (int i = 0; i < Rows; ++i) {
    float* const row = c + i * stride;
    store(row, add ? load(row) + sums[i][0] : sums[i][0]);
    store(row + width, add ? load(row + width) + sums[i][1] : sums[i][1]);
  }
}

inline void multiply_rows(long rows, Left left, const float* right, long from, long to, float* c,
                          long stride, bool add) {
  switch (rows) {
    case 1:
      return multiply_tile<1>(left, right, from, to, c, stride, add);
    case 2:
      return multiply_tile<2>(left, right, from, to, c, stride, add);
    case 3:
      return multiply_tile<3>(left, right, from, to, c, stride, add);
    case 4:
      return multiply_tile<4>(left, right, from, to, c, stride, add);
    case 5:
      return multiply_tile<5>(left, right, from, to, c, stride, add);
    default:
      return multiply_tile<6>(left, right, from, to, c, stride, add);
  }
}

}  // namespace
}  // namespace teson::graph

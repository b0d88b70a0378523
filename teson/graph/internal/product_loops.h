#pragma once

// Included by sources that are compiled once for each instruction set; see vector.h.

#include "teson/graph/internal/matrix_tiles.h"
#include "teson/graph/loops.h"

namespace teson::graph {
namespace {

constexpr long inner_block = 256;   // a tile of the left matrix stays in the L1 cache,
constexpr long column_block = 256;  // a packed block of the right one in L2,
constexpr long row_block = 1056;    // and a block of the left one in L3

/// Rows that lie across memory -> tiles of tile_rows rows, each [inner, rows of the tile].
inline void pack_rows(const float* from, long stride, long rows, long inner, float* to) {
  constexpr long at_once = 8;  // lines of memory, so that each is read from start to end
  for (long first = 0; first < inner; first += at_once) {
    const long last = first + at_once < inner ? first + at_once : inner;
    long row = 0;
    for (; row + tile_rows <= rows; row += tile_rows) {
      for (long k = first; k < last; ++k)
        __builtin_memcpy(to + row * inner + k * tile_rows, from + k * stride + row, tile_rows * 4);
    }
    for (long k = first; k < last; ++k) {
      for (long i = row; i < rows; ++i)
        to[row * inner + k * (rows - row) + i - row] = from[k * stride + i];
    }
  }
}

/// A block that is needed next. Each of `tiles` calls prefetches a few of its lines into the L2
/// cache, since weights and saved activations come from main memory.
class Upcoming {
 public:
  Upcoming() = default;
  Upcoming(const float* at, MatrixStrides strides, long rows, long columns, long tiles)
      : at_(at),
        lines_(strides.column == 1 ? rows : columns),
        length_(strides.column == 1 ? columns : rows),
        stride_(strides.column == 1 ? strides.row : strides.column),
        lines_a_tile_((lines_ + tiles - 1) / tiles) {}

  void prefetch() {
    for (long line = 0; line < lines_a_tile_ && lines_ > 0; ++line, --lines_, at_ += stride_) {
      for (long i = 0; i < length_; i += 16)
        __builtin_prefetch(at_ + i, 0, 2);
    }
  }

 private:
  const float* at_ = nullptr;
  long lines_ = 0, length_ = 0, stride_ = 0, lines_a_tile_ = 0;
};

/// The size of blocks that are about equal, at most `most`, and multiples of `unit` as that is.
inline long even_block(long count, long most, long unit) {
  const long blocks = (count + most - 1) / most;
  return round_up((count + blocks - 1) / blocks, unit);
}

inline long at_most(long most, long count) {
  return count < most ? count : most;
}

/// Into panels, as `pack` does, but reading memory in its order.
inline void pack_block(const float* from, MatrixStrides strides, long inner, long columns,
                       float* to) {
  if (strides.column != 1) return pack_transposed(from, strides.column, columns, inner, to);
  for (long k = 0; k < inner; k += square) {
    for (long column = 0; column < columns; column += panel) {
      pack(from + k * strides.row + column, strides.row, at_most(square, inner - k),
           at_most(panel, columns - column), to + column * inner + k * panel);
    }
  }
}

/// A tile that may be narrower than a panel.
inline void multiply_columns(long rows, long columns, long inner, Left left, const float* right,
                             float* result, long stride, bool add) {
  if (columns == panel) return multiply_rows(rows, left, right, 0, inner, result, stride, add);
  float narrow[tile_rows * panel];
  multiply_rows(rows, left, right, 0, inner, narrow, panel, false);
  for (long i = 0; i < rows; ++i) {
    for (long column = 0; column < columns; ++column)
      result[i * stride + column] =
          narrow[i * panel + column] + (add ? result[i * stride + column] : 0.0F);
  }
}

/// `right` is packed, and so is `left` if it lay across memory. The result is written along its
/// rows, which the CPU prefetches.
inline void multiply_block(const ProductShape& block, const float* left, const float* right,
                           float* result, Upcoming next_right) {
  const bool is_packed = block.left.column != 1;
  const long stride = is_packed ? block.inner : block.left.row;
  const long panels = (block.columns + panel - 1) / panel;
  for (long row = 0; row < block.rows; row += tile_rows) {
    const long rows = at_most(tile_rows, block.rows - row);
    const float* const at = left + row * stride;
    const Left tile = is_packed ? Left{at, 1, rows} : Left{at, stride, 1};
    Upcoming next_left(at + rows * stride, {stride, 1}, at_most(tile_rows, block.rows - row - rows),
                       block.inner, panels);
    for (long column = 0; column < block.columns; column += panel) {
      next_right.prefetch();
      next_left.prefetch();
      multiply_columns(rows, at_most(panel, block.columns - column), block.inner, tile,
                       right + column * block.inner, result + row * block.result + column,
                       block.result, block.add);
    }
  }
}

/// After Goto and van de Geijn, "Anatomy of high-performance matrix multiplication" (2008).
void multiply(const ProductShape& shape, const float* left, const float* right, float* result,
              float* memory) {
  float* const packed_right = memory;
  float* const packed_left = memory + inner_block * column_block;
  const bool across = shape.left.column != 1;
  const long row_step = even_block(shape.rows, row_block, tile_rows);
  const long inner_step = even_block(shape.inner, inner_block, 16);
  const long column_step = even_block(shape.columns, column_block, panel);
  const auto right_at = [&](long k, long column) {
    return right + k * shape.right.row + column * shape.right.column;
  };
  const auto upcoming = [&](long k, long column) -> Upcoming {
    return {right_at(k, column), shape.right, at_most(inner_step, shape.inner - k),
            at_most(column_step, shape.columns - column),
            row_step / tile_rows * (column_step / panel)};
  };
  ProductShape block = shape;
  for (long row = 0; row < shape.rows; row += row_step) {
    block.rows = at_most(row_step, shape.rows - row);
    for (long k = 0; k < shape.inner; k += inner_step) {
      block.inner = at_most(inner_step, shape.inner - k);
      block.add = shape.add || k > 0;
      const long next_k = k + inner_step < shape.inner ? k + inner_step : 0;
      const float* const part = left + row * shape.left.row + k * shape.left.column;
      if (across) pack_rows(part, shape.left.column, block.rows, block.inner, packed_left);
      for (long column = 0; column < shape.columns; column += column_step) {
        block.columns = at_most(column_step, shape.columns - column);
        pack_block(right_at(k, column), shape.right, block.inner, block.columns, packed_right);
        const long next = column + column_step;
        multiply_block(block, across ? packed_left : part, packed_right,
                       result + row * shape.result + column,
                       next < shape.columns ? upcoming(k, next) : upcoming(next_k, 0));
      }
    }
  }
}

constexpr long multiply_memory = inner_block * (column_block + row_block);

}  // namespace
}  // namespace teson::graph

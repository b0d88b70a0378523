#pragma once

// Included by sources that are compiled once for each instruction set; see vector.h.

#include "teson/graph/internal/matrix_tiles.h"
#include "teson/graph/loops.h"

namespace teson::graph {
namespace {

constexpr long inner_block = 256;  // a panel of so many rows fits in a core's first cache
constexpr long row_block = 264;    // and so many rows of the left matrix in its second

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

/// The panel that is packed next. Each tile prefetches a few of its lines into the L2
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

/// One panel of the result, or a part of it that is narrower.
inline void multiply_panel(long rows, long columns, long inner, Left left, bool packed,
                           const float* right, float* result, long stride, bool add,
                           Upcoming next) {
  for (long row = 0; row < rows; row += tile_rows) {
    next.prefetch();
    const long count = rows - row < tile_rows ? rows - row : tile_rows;
    const Left tile = packed ? Left{left.at + row * inner, 1, count}
                             : Left{left.at + row * left.row, left.row, 1};
    float* const to = result + row * stride;
    if (columns == panel) {
      multiply_rows(count, tile, right, 0, inner, to, stride, add);
      continue;
    }
    float narrow[tile_rows * panel];
    multiply_rows(count, tile, right, 0, inner, narrow, panel, false);
    for (long i = 0; i < count; ++i) {
      for (long column = 0; column < columns; ++column)
        to[i * stride + column] =
            narrow[i * panel + column] + (add ? to[i * stride + column] : 0.0F);
    }
  }
}

/// The size of blocks that are about equal, at most `most`, and multiples of `unit` as that is.
inline long even_block(long count, long most, long unit) {
  const long blocks = (count + most - 1) / most;
  return round_up((count + blocks - 1) / blocks, unit);
}

inline long at_most(long most, long count) {
  return count < most ? count : most;
}

/// After Goto and van de Geijn, "Anatomy of high-performance matrix multiplication" (2008).
void multiply(const ProductShape& shape, const float* left, const float* right, float* result,
              float* memory) {
  float* const packed_right = memory;
  float* const packed_left = memory + inner_block * panel;
  const bool across = shape.left.column != 1;
  const long row_step = even_block(shape.rows, row_block, tile_rows), tiles = row_step / tile_rows;
  const long inner_step = even_block(shape.inner, inner_block, 16);
  const auto right_panel = [&](long k, long column) -> Upcoming {
    return {right + k * shape.right.row + column * shape.right.column, shape.right,
            at_most(inner_step, shape.inner - k), at_most(panel, shape.columns - column), tiles};
  };
  for (long row = 0; row < shape.rows; row += row_step) {
    const long rows = at_most(row_step, shape.rows - row);
    for (long k = 0; k < shape.inner; k += inner_step) {
      const long inner = at_most(inner_step, shape.inner - k);
      const long next_k = k + inner < shape.inner ? k + inner : 0;
      const float* const part = left + row * shape.left.row + k * shape.left.column;
      if (across) pack_rows(part, shape.left.column, rows, inner, packed_left);
      for (long column = 0; column < shape.columns; column += panel) {
        const long columns = at_most(panel, shape.columns - column);
        const float* const from = right + k * shape.right.row + column * shape.right.column;
        if (shape.right.column == 1) {
          pack(from, shape.right.row, inner, columns, packed_right);
        } else {
          pack_transposed(from, shape.right.column, columns, inner, packed_right);
        }
        const bool is_last = column + columns == shape.columns;
        multiply_panel(rows, columns, inner, {across ? packed_left : part, shape.left.row, 1},
                       across, packed_right, result + row * shape.result + column, shape.result,
                       shape.add || k > 0,
                       is_last ? right_panel(next_k, 0) : right_panel(k, column + panel));
      }
    }
  }
}

constexpr long multiply_memory = inner_block * (panel + row_block);

}  // namespace
}  // namespace teson::graph

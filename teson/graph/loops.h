#pragma once

#include <cstdint>

namespace teson::graph {

/// The inner loops of our own kernels, compiled once for each instruction set (AVX2, AVX-512) and
/// chosen at run time. Numbers are fp32 where nothing else is said.

/// Elements from one head, and from one position, to the next. Within a head there are no gaps.
struct HeadStrides {
  long head = 0, position = 0;
};

/// Causal attention of the query heads that share one head of keys and values, of one sequence.
struct AttentionShape {
  long length = 0;  ///< positions
  long size = 0;    ///< of a head
  long group = 0;   ///< query heads
  long window = 0;  ///< a query attends to at most this many keys; 0: no limit
  float scale = 0;  ///< of a score
  /// A call handles every `parts`-th block of queries, so that threads can share a head. The
  /// gradients of keys and values are then partial sums.
  long part = 0, parts = 1;
  HeadStrides queries, keys, values, mixed, log_sums;
  HeadStrides query_gradient, key_gradient, value_gradient, mixed_gradient;
  /// With dropout: [group, queries, keys], whether a weight stays, and what it is then scaled by.
  const std::uint8_t* kept = nullptr;
  HeadStrides kept_strides;
  float kept_scale = 1;
};

struct AttentionForward {
  const float *queries, *keys, *values;
  float* mixed;
  float* log_sums;  ///< for the backward pass: log Σ exp(score), for each query
};

struct AttentionBackward {
  const float *mixed_gradient, *queries, *keys, *values, *mixed, *log_sums;
  float *query_gradient, *key_gradient, *value_gradient;
};

/// Elements from one row, and from one column, to the next. One of the two is 1.
struct MatrixStrides {
  long row = 0, column = 0;
};

/// result[rows, columns] = left[rows, inner] · right[inner, columns], or added to it.
struct ProductShape {
  long rows = 0, columns = 0, inner = 0;
  MatrixStrides left, right;
  long result = 0;  ///< elements from one row to the next; its columns have no gaps
  bool add = false;
};

/// What a region can do with the rows of a tile. a, b, c: the operands.
enum class Operation : std::uint8_t {
  add,           ///< a + b
  subtract,      ///< a - b
  multiply,      ///< a · b
  divide,        ///< a / b
  multiply_add,  ///< a + b · c
  equal,         ///< a = b: 1, else 0
  select,        ///< b where a is not 0, else c
  square_root,
  exponential,
  logarithm,
  sigmoid,     ///< 1 / (1 + e⁻ᵃ)
  roll,        ///< column i is column i - `shift` of a, in a circle
  row_sum,     ///< of each row, one number
  row_max,     ///< of each row, one number
  column_sum,  ///< adds the sum of all rows to the result's one row
  pick,        ///< of each row the column b, an int64; 0 where b is `shift`; any other b is refused
  place,       ///< a in column b, an int64; 0 elsewhere
  from_bf16,
  to_bf16,
  round_to_bf16,  ///< what is left of a in bf16, as fp32
};

/// The part of an array that belongs to a tile.
struct TileArray {
  enum class Kind : std::uint8_t {
    full,      ///< a number for each column
    single,    ///< one number a row
    constant,  ///< one number
  };
  void* const* rows = nullptr;  ///< where each row begins
  Kind kind = Kind::full;
  bool joined = false;  ///< rows follow each other without gaps
};

struct Tile {
  long rows = 0, columns = 0;
  long shift = 0;  ///< of `roll`: from 0 to columns - 1; of `pick`: the target to ignore
};

using TileFunction = void (*)(const Tile& tile, const TileArray& result, const TileArray* operands);

struct Loops {
  const char* name;  ///< "AVX2"
  TileFunction (*tile_function)(Operation operation);
  /// Floats of working memory that a call needs. Its contents do not matter.
  long (*attention_memory)(const AttentionShape& shape, bool backward);
  void (*attention_forward)(const AttentionShape& shape, const AttentionForward& at, float* memory);
  void (*attention_backward)(const AttentionShape& shape, const AttentionBackward& at,
                             float* memory);
  /// `memory`: multiply_memory floats. No size of the shape is 0.
  void (*multiply)(const ProductShape& shape, const float* left, const float* right, float* result,
                   float* memory);
  long multiply_memory;
};

extern const Loops avx2_loops, avx512_loops;

/// Throws, as libtorch's loss does. It is not inline, so that the loops need no library header.
[[noreturn]] void refuse_target(std::int64_t target);

/// The best loops for this processor; null if it has none of the instruction sets.
const Loops* loops();

}  // namespace teson::graph

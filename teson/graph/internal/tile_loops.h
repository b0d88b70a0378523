#pragma once

// Included by sources that are compiled once for each instruction set; see vector.h.

#include "teson/graph/internal/vector.h"
#include "teson/graph/loops.h"

namespace teson::graph {
namespace {

using Kind = TileArray::Kind;

/// Walks along an operand. One that is a single number is spread over a vector and stays there.
struct Walk {
  const float* at;
  long step;
  float spread[width];

  void begin(const void* from, bool single) {
    at = static_cast<const float*>(from);
    step = width;
    if (!single) return;
    store(spread, all(*at));
    at = spread;
    step = 0;
  }
  Vector next() {
    const Vector value = load(at);
    at += step;
    return value;
  }
  Vector last(long count) const { return step == 0 ? load(at) : load(at, count); }
};

/// Calls function(a, b, c) for every element of the result.
template <int Operands, typename Function>
void each_element(const Tile& tile, const TileArray& result, const TileArray* operands) {
  const Function function;
  // Without gaps all rows are one.
  bool joined = result.joined;
  for (int i = 0; i < Operands; ++i) {
    joined &= operands[i].kind == Kind::constant ||
              (operands[i].joined && operands[i].kind == result.kind);
  }
  const long columns = result.kind == Kind::full ? tile.columns : 1;
  const long lines = joined ? 1 : tile.rows, length = joined ? tile.rows * columns : columns;
  for (long line = 0; line < lines; ++line) {
    Walk walks[3];
    for (int i = 0; i < Operands; ++i) {
      const Kind kind = operands[i].kind;
      walks[i].begin(operands[i].rows[line],
                     kind == Kind::constant || (kind == Kind::single && !joined));
    }
    const auto apply = [&](auto value) {
      if constexpr (Operands == 1) return function(value(walks[0]));
      if constexpr (Operands == 2) return function(value(walks[0]), value(walks[1]));
      if constexpr (Operands == 3)
        return function(value(walks[0]), value(walks[1]), value(walks[2]));
    };
    auto* to = static_cast<float*>(result.rows[line]);
    long i = 0;
    for (; i + width <= length; i += width)
      store(to + i, apply([](Walk& walk) { return walk.next(); }));
    if (i < length) {
      const long rest = length - i;
      store(to + i, apply([rest](const Walk& walk) { return walk.last(rest); }), rest);
    }
  }
}

struct Add {
  Vector operator()(Vector a, Vector b) const { return a + b; }
};
struct Subtract {
  Vector operator()(Vector a, Vector b) const { return a - b; }
};
struct Multiply {
  Vector operator()(Vector a, Vector b) const { return a * b; }
};
struct Divide {
  Vector operator()(Vector a, Vector b) const { return a / b; }
};
struct MultiplyAdd {
  Vector operator()(Vector a, Vector b, Vector c) const { return a + b * c; }
};
struct Equal {
  Vector operator()(Vector a, Vector b) const { return a == b ? all(1.0F) : Vector{}; }
};
struct Select {
  Vector operator()(Vector a, Vector b, Vector c) const { return a != 0.0F ? b : c; }
};
struct SquareRoot {
  Vector operator()(Vector a) const {
    for (int i = 0; i < width; ++i)
      a[i] = __builtin_sqrtf(a[i]);
    return a;
  }
};
struct Exponential {
  Vector operator()(Vector a) const { return exponential(a); }
};
/// Only of single numbers in practice, so not worth a vector form.
struct Logarithm {
  Vector operator()(Vector a) const {
    for (int i = 0; i < width; ++i)
      a[i] = __builtin_logf(a[i]);
    return a;
  }
};
struct Sigmoid {
  Vector operator()(Vector a) const { return 1.0F / (1.0F + exponential(-a)); }
};

/// To the nearest, halves to even; a NaN stays one.
struct RoundToBf16 {
  Vector operator()(Vector a) const {
    using Bits [[gnu::vector_size(width * 4)]] = std::uint32_t;
    Bits bits;
    __builtin_memcpy(&bits, &a, sizeof(bits));
    bits = (bits + 0x7FFF + ((bits >> 16) & 1)) & 0xFFFF0000;
    Vector rounded;
    __builtin_memcpy(&rounded, &bits, sizeof(rounded));
    return a == a ? rounded : a;
  }
};

/// Four sums side by side, since each addition waits for the one before.
template <typename Join>
float reduce(const float* from, long count, float start, Join both) {
  Vector part[4] = {all(start), all(start), all(start), all(start)};
  long i = 0;
  for (; i + 4 * width <= count; i += 4 * width) {
    for (int j = 0; j < 4; ++j)
      part[j] = both(part[j], load(from + i + j * width));
  }
  for (; i + width <= count; i += width)
    part[0] = both(part[0], load(from + i));
  float value = join(both(both(part[0], part[1]), both(part[2], part[3])), both);
  for (; i < count; ++i)
    value = both(value, from[i]);
  return value;
}

/// One number of each row. Long rows go in blocks, or a softmax over a large vocabulary would lose
/// all the small terms that follow its largest.
template <typename Join>
void each_row(const Tile& tile, const TileArray& result, const TileArray* operands, float start,
              Join both) {
  constexpr long block = 2048;
  for (long row = 0; row < tile.rows; ++row) {
    const auto* from = static_cast<const float*>(operands[0].rows[row]);
    float value = start;
    for (long i = 0; i < tile.columns; i += block) {
      const long rest = tile.columns - i;
      value = both(value, reduce(from + i, rest < block ? rest : block, start, both));
    }
    *static_cast<float*>(result.rows[row]) = value;
  }
}

void row_sum(const Tile& tile, const TileArray& result, const TileArray* operands) {
  each_row(tile, result, operands, 0.0F, [](auto a, auto b) { return a + b; });
}

void row_max(const Tile& tile, const TileArray& result, const TileArray* operands) {
  each_row(tile, result, operands, -__builtin_inff(), [](auto a, auto b) { return a > b ? a : b; });
}

void column_sum(const Tile& tile, const TileArray& result, const TileArray* operands) {
  auto* to = static_cast<float*>(result.rows[0]);
  const auto row = [&](long i) { return static_cast<const float*>(operands[0].rows[i]); };
  const long columns = operands[0].kind == Kind::full ? tile.columns : 1;
  long column = 0;
  for (; column + width <= columns; column += width) {
    Vector total = load(to + column);
    for (long i = 0; i < tile.rows; ++i)
      total += load(row(i) + column);
    store(to + column, total);
  }
  for (; column < columns; ++column) {
    for (long i = 0; i < tile.rows; ++i)
      to[column] += row(i)[column];
  }
}

void roll(const Tile& tile, const TileArray& result, const TileArray* operands) {
  const long shift = tile.shift, rest = tile.columns - shift;
  for (long row = 0; row < tile.rows; ++row) {
    auto* to = static_cast<float*>(result.rows[row]);
    const auto* from = static_cast<const float*>(operands[0].rows[row]);
    __builtin_memcpy(to, from + rest, static_cast<unsigned long>(shift) * 4);
    __builtin_memcpy(to + shift, from, static_cast<unsigned long>(rest) * 4);
  }
}

void pick(const Tile& tile, const TileArray& result, const TileArray* operands) {
  for (long row = 0; row < tile.rows; ++row) {
    const std::int64_t column = *static_cast<const std::int64_t*>(operands[1].rows[row]);
    const auto* from = static_cast<const float*>(operands[0].rows[row]);
    const bool is_ignored = column == tile.shift;
    if (!is_ignored && (column < 0 || column >= tile.columns)) refuse_target(column);
    *static_cast<float*>(result.rows[row]) = is_ignored ? 0.0F : from[column];
  }
}

void place(const Tile& tile, const TileArray& result, const TileArray* operands) {
  for (long row = 0; row < tile.rows; ++row) {
    const std::int64_t column = *static_cast<const std::int64_t*>(operands[1].rows[row]);
    auto* to = static_cast<float*>(result.rows[row]);
    __builtin_memset(to, 0, static_cast<unsigned long>(tile.columns) * 4);
    if (column >= 0 && column < tile.columns)
      to[column] = *static_cast<const float*>(operands[0].rows[row]);
  }
}

void from_bf16(const Tile& tile, const TileArray& result, const TileArray* operands) {
  const long columns = result.kind == Kind::full ? tile.columns : 1;
  for (long row = 0; row < tile.rows; ++row) {
    auto* to = static_cast<std::uint32_t*>(result.rows[row]);
    const auto* from = static_cast<const std::uint16_t*>(operands[0].rows[row]);
    for (long i = 0; i < columns; ++i)
      to[i] = static_cast<std::uint32_t>(from[i]) << 16;
  }
}

/// To the nearest, halves to even; a NaN stays one.
void to_bf16(const Tile& tile, const TileArray& result, const TileArray* operands) {
  const long columns = result.kind == Kind::full ? tile.columns : 1;
  for (long row = 0; row < tile.rows; ++row) {
    auto* to = static_cast<std::uint16_t*>(result.rows[row]);
    const auto* from = static_cast<const std::uint32_t*>(operands[0].rows[row]);
    for (long i = 0; i < columns; ++i) {
      const std::uint32_t bits = from[i];
      const std::uint32_t rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16;
      const bool nan = (bits & 0x7FFFFFFF) > 0x7F800000;
      to[i] = static_cast<std::uint16_t>(nan ? 0x7FC0 : rounded);
    }
  }
}

TileFunction tile_function(Operation operation) {
  switch (operation) {
    case Operation::add:
      return each_element<2, Add>;
    case Operation::subtract:
      return each_element<2, Subtract>;
    case Operation::multiply:
      return each_element<2, Multiply>;
    case Operation::divide:
      return each_element<2, Divide>;
    case Operation::multiply_add:
      return each_element<3, MultiplyAdd>;
    case Operation::equal:
      return each_element<2, Equal>;
    case Operation::select:
      return each_element<3, Select>;
    case Operation::square_root:
      return each_element<1, SquareRoot>;
    case Operation::exponential:
      return each_element<1, Exponential>;
    case Operation::logarithm:
      return each_element<1, Logarithm>;
    case Operation::sigmoid:
      return each_element<1, Sigmoid>;
    case Operation::roll:
      return roll;
    case Operation::row_sum:
      return row_sum;
    case Operation::row_max:
      return row_max;
    case Operation::column_sum:
      return column_sum;
    case Operation::pick:
      return pick;
    case Operation::place:
      return place;
    case Operation::from_bf16:
      return from_bf16;
    case Operation::to_bf16:
      return to_bf16;
    case Operation::round_to_bf16:
      return each_element<1, RoundToBf16>;
  }
  return nullptr;
}

}  // namespace
}  // namespace teson::graph

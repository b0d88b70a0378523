#include "teson/graph/gpu/gpu_region.h"

#include <algorithm>
#include <array>
#include <bit>
#include <functional>
#include <limits>
#include <numeric>
#include <utility>

#include "teson/cuda/arithmetic.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/round_up.h"
#include "teson/graph/parallel_for.h"

namespace teson::graph::gpu {
namespace {

float apply_to_element(Operation operation, float a, float b, float c) {
  switch (operation) {
      // clang-format off
    case Operation::add: return a + b;
    case Operation::subtract: return a - b;
    case Operation::multiply: return a * b;
    case Operation::divide: return a / b;
    case Operation::multiply_add: return std::fma(b, c, a);
    case Operation::equal: return a == b ? 1.0F : 0.0F;
    case Operation::select: return a != 0 ? b : c;
    case Operation::square_root: return std::sqrt(a);
    case Operation::exponential: return cuda::exponential(a);
    case Operation::logarithm: return cuda::logarithm(a);
    case Operation::sigmoid: return cuda::sigmoid(a);
    case Operation::to_bf16:
    case Operation::round_to_bf16: return cuda::round_to_bf16(a);
    default: return a;  // from_bf16: loading has widened it
      // clang-format on
  }
}

// One row of every variable. Targets are held as floats too, which is exact for any column.
class HostRow {
 public:
  HostRow(const RegionDescription& region, const ThreadLayout& layout)
      : region_(region), layout_(layout) {
    for (const RegionDescription::Array& array : region.arrays)
      values_.emplace_back(static_cast<std::size_t>(region.width_of(array)), array.number);
  }

  // `sums`: the column sums of the row's chunk.
  void compute(std::int64_t row, std::span<const void* const> arguments,
               std::span<void* const> results, float* sums) {
    using enum RegionDescription::Source;
    for (std::size_t i = 0; i < values_.size(); ++i) {
      const RegionDescription::Array& array = region_.arrays[i];
      if (array.source == argument) read(array, arguments[array.index], row, values_[i]);
    }
    for (const RegionDescription::Step& step : region_.steps)
      apply(step, sums);
    for (std::size_t i = 0; i < values_.size(); ++i) {
      const RegionDescription::Array& array = region_.arrays[i];
      if (array.source != result) continue;
      const std::int64_t first = array.offset_of(row);
      if (array.item == 2) {
        std::ranges::transform(
            values_[i], static_cast<std::uint16_t*>(results[array.index]) + first, cuda::narrow);
      } else {
        std::ranges::copy(values_[i], static_cast<float*>(results[array.index]) + first);
      }
    }
  }

 private:
  using Row = std::vector<float>;

  static void read(const RegionDescription::Array& array, const void* memory, std::int64_t row,
                   Row& into) {
    const std::int64_t first = array.offset_of(row);
    if (array.item == 8) {
      into[0] = static_cast<float>(static_cast<const std::int64_t*>(memory)[first]);
    } else if (array.item == 2) {
      std::ranges::transform(
          std::span(static_cast<const std::uint16_t*>(memory) + first, into.size()), into.begin(),
          cuda::widen);
    } else {
      std::copy_n(static_cast<const float*>(memory) + first, into.size(), into.begin());
    }
  }

  template <bool IsMax>
  float across_row(const Row& row) const {
    const auto lanes = static_cast<std::size_t>(layout_.lanes);
    Row partial(lanes, IsMax ? -std::numeric_limits<float>::infinity() : 0.0F);
    for (std::size_t column = 0; column < row.size(); ++column) {
      float& own = partial[column / static_cast<std::size_t>(layout_.width) % lanes];
      own = cuda::fold<IsMax>(std::array{own, row[column]}.data(), 2);
    }
    const int count = std::min(layout_.lanes, cuda::fold_lanes);
    for (int lane = 0; lane < count; ++lane)
      partial[index(lane)] = cuda::fold<IsMax>(&partial[index(lane)], layout_.lanes / count, count);
    return cuda::fold<IsMax>(partial.data(), count);
  }

  void apply(const RegionDescription::Step& step, float* sums) {
    const auto operand = [&](std::size_t i) -> const Row& {
      return values_[index(step.operands[std::min(i, step.operands.size() - 1)])];
    };
    const Row &a = operand(0), &b = operand(1), &c = operand(2);
    Row& made = values_[index(step.result)];
    const auto at = [](const Row& row, std::size_t i) { return row[row.size() == 1 ? 0 : i]; };
    if (step.operation == Operation::row_sum) {
      made[0] = across_row<false>(a);
    } else if (step.operation == Operation::row_max) {
      made[0] = across_row<true>(a);
    } else if (step.operation == Operation::roll) {
      std::ranges::rotate_copy(a, a.end() - step.shift, made.begin());
    } else if (step.operation == Operation::column_sum) {
      float* const total = sums + layout_.places[index(step.result)];
      std::transform(a.begin(), a.end(), total, total, std::plus());
    } else if (step.operation == Operation::pick) {
      const auto target = static_cast<std::int64_t>(b[0]);
      const bool is_column = target >= 0 && target < region_.columns;
      if (!is_column && target != step.shift) refuse_target(target);
      made[0] = is_column ? 0.0F + at(a, static_cast<std::size_t>(target)) : 0.0F;
    } else if (step.operation == Operation::place) {
      for (std::size_t i = 0; i < made.size(); ++i)
        made[i] = static_cast<float>(i) == b[0] ? a[0] : 0.0F;
    } else {
      for (std::size_t i = 0; i < made.size(); ++i)
        made[i] = apply_to_element(step.operation, at(a, i), at(b, i), at(c, i));
    }
  }

  const RegionDescription& region_;
  const ThreadLayout& layout_;
  std::vector<Row> values_;
};

}  // namespace

ThreadLayout::ThreadLayout(const RegionDescription& region, std::int64_t row_count)
    : width(static_cast<int>(std::gcd(region.columns, 8))), rows(row_count) {
  const auto packs = static_cast<unsigned>(region.columns / width);
  lanes = static_cast<int>(std::min(std::bit_ceil((packs + 1) / 2), 512U));
  rounds = (static_cast<int>(packs) + lanes - 1) / lanes;
  threads = std::max(lanes, 128);
  for (const RegionDescription::Array& array : region.arrays) {
    places.push_back(chunk_floats);
    if (array.source == RegionDescription::Source::column_sum)
      chunk_floats += round_up(region.width_of(array), 8);
  }
  // So many blocks fill a GPU, and their partial sums are still small beside the rows.
  const std::int64_t chunks_max = std::int64_t{512} * chunks_per_block();
  if (chunk_floats > 0)
    chunk_rows = std::max<std::int64_t>(8, (rows + chunks_max - 1) / chunks_max);
}

GpuRegion::GpuRegion(RegionDescription description, std::string name)
    : description_(std::move(description)),
      layout_(description_, description_.rows),
      name_(std::move(name)) {}

void GpuRegion::run(std::span<const void* const> arguments, std::span<void* const> results) {
  run_on_host(description_, layout_, arguments, results);
}

void run_on_host(const RegionDescription& region, const ThreadLayout& layout,
                 std::span<const void* const> arguments, std::span<void* const> results) {
  auto* const scratch =
      layout.chunk_floats > 0 ? static_cast<float*>(results[region.results]) : nullptr;
  std::fill_n(scratch, layout.chunks() * layout.chunk_floats, 0.0F);
  const std::int64_t grain = 32768 / (layout.chunk_rows * region.columns) + 1;
  parallel_for(layout.chunks(), grain, [&](std::int64_t begin, std::int64_t end) {
    HostRow host(region, layout);
    const std::int64_t last = std::min(layout.rows, end * layout.chunk_rows);
    for (std::int64_t row = begin * layout.chunk_rows; row < last; ++row)
      host.compute(row, arguments, results,
                   scratch + row / layout.chunk_rows * layout.chunk_floats);
  });
  for (const RegionDescription::Sum& sum : region.sums) {
    auto* const to = static_cast<float*>(results[region.place_of(sum)]);
    const float* const parts = scratch + layout.places[index(sum.variable)];
    for (std::int64_t i = 0; i < region.width_of(region.arrays[index(sum.variable)]); ++i) {
      std::array<float, cuda::fold_lanes> shares{};
      for (std::int64_t chunk = 0; chunk < layout.chunks(); ++chunk)
        shares[static_cast<std::size_t>(chunk % cuda::fold_lanes)] +=
            parts[chunk * layout.chunk_floats + i];
      const float total = cuda::fold<false>(shares.data(), cuda::fold_lanes);
      to[i] = sum.adds ? to[i] + total : total;
    }
  }
}

}  // namespace teson::graph::gpu

#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace teson::data {

/// Which items share a row.
struct Packing {
  std::vector<std::uint32_t> items;           ///< their numbers, row after row
  std::vector<std::uint32_t> row_ends = {0};  ///< row r is items[row_ends[r] … row_ends[r + 1])

  std::size_t rows() const { return row_ends.size() - 1; }
  std::span<const std::uint32_t> row(std::size_t r) const {
    return std::span(items).subspan(row_ends[r], row_ends[r + 1] - row_ends[r]);
  }
};

/// Packs items of these lengths, each from 1 to `capacity`, into few rows.
///
/// A row starts with the longest item that is left, continues with items in a shuffled order, and
/// ends with one or two that fill it exactly where there are such. Unlike best-fit decreasing, this
/// mixes lengths in every row and keeps short items for the gaps of later rows.
///
/// The result is a function of the arguments, and stored runs depend on it: another algorithm
/// needs another data.version.
Packing pack(std::span<const std::uint32_t> lengths, std::uint32_t capacity);

/// Gives each item a row of its own.
Packing unpacked(std::size_t items);

}  // namespace teson::data

#include "teson/train/sharding/table_rows.h"

#include <algorithm>
#include <iterator>
#include <utility>

namespace teson::train {

Result<void> TableRows::add(const Group& group, std::span<const std::int64_t> rows) {
  std::vector<std::uint8_t> own((rows_ + 7) / 8);  // a bit each
  for (const std::int64_t row : rows) {
    // The lookup itself says what is wrong with one that is not there.
    if (row < 0 || static_cast<std::size_t>(row) >= rows_) continue;
    own[static_cast<std::size_t>(row) / 8] |= static_cast<std::uint8_t>(1U << (row % 8));
  }
  std::vector<std::uint8_t> all(own.size() * static_cast<std::size_t>(group.size()));
  TESON_TRY_VOID(
      group.ranks()
          .all_gather(std::as_bytes(std::span(own)), std::as_writable_bytes(std::span(all)))
          .wait());
  TableRows found(rows_, columns_);
  for (std::size_t row = 0; row < rows_; ++row) {
    unsigned bits = 0;
    for (std::size_t at = row / 8; at < all.size(); at += own.size())
      bits |= all[at];
    if ((bits >> (row % 8) & 1U) != 0) found.numbers_.push_back(row);
  }
  add(found);
  return {};
}

void TableRows::add(const TableRows& others) {
  std::vector<std::size_t> all;
  std::ranges::set_union(numbers_, others.numbers_, std::back_inserter(all));
  numbers_ = std::move(all);
}

// Elements of these rows that lie before an element of the table. Packed, they follow each other.
std::size_t TableRows::packed_before(std::size_t element) const {
  const std::size_t row = element / columns_;
  const auto found = std::ranges::lower_bound(numbers_, row);
  const auto rows = static_cast<std::size_t>(found - numbers_.begin());
  const bool is_packed = found != numbers_.end() && *found == row;
  return rows * columns_ + (is_packed ? element % columns_ : 0);
}

std::vector<std::size_t> TableRows::packed(std::span<const std::size_t> cuts) const {
  std::vector<std::size_t> places;
  for (const std::size_t cut : cuts)
    places.push_back(packed_before(cut));
  return places;
}

// Calls copy(place in the table, place among the packed, elements) for all that are packed of the
// table's elements [begin, end).
template <typename Copy>
void TableRows::each(std::size_t begin, std::size_t end, const Copy& copy) const {
  const std::size_t last = packed_before(end);
  for (std::size_t place = packed_before(begin); place < last;) {
    const std::size_t column = place % columns_;
    const std::size_t count = std::min(columns_ - column, last - place);
    copy(numbers_[place / columns_] * columns_ + column, place, count);
    place += count;
  }
}

Result<void> TableRows::gather(const Group& group, std::span<std::byte> table,
                               std::span<const std::size_t> cuts) const {
  const std::size_t width = table.size() / cuts.back();
  const auto own = static_cast<std::size_t>(group.rank());
  std::vector<std::byte> rows(numbers_.size() * columns_ * width);
  each(cuts[own], cuts[own + 1], [&](std::size_t from, std::size_t to, std::size_t count) {
    std::copy_n(table.data() + from * width, count * width, rows.data() + to * width);
  });
  std::vector<std::size_t> bytes = packed(cuts);
  for (std::size_t& cut : bytes)
    cut *= width;
  TESON_TRY_VOID(group.ranks().all_gather_shares(rows, bytes).wait());
  each(0, cuts.back(), [&](std::size_t to, std::size_t from, std::size_t count) {
    std::copy_n(rows.data() + from * width, count * width, table.data() + to * width);
  });
  return {};
}

Result<void> TableRows::reduce_scatter(const Group& group, std::span<const float> gradient,
                                       std::span<const std::size_t> cuts,
                                       std::span<float> sum) const {
  std::vector<float> rows(numbers_.size() * columns_);
  each(0, gradient.size(), [&](std::size_t from, std::size_t to, std::size_t count) {
    std::copy_n(gradient.data() + from, count, rows.data() + to);
  });
  const std::vector<std::size_t> places = packed(cuts);
  const auto own = static_cast<std::size_t>(group.rank());
  std::vector<float> summed(places[own + 1] - places[own]);
  TESON_TRY_VOID(group.ranks().reduce_scatter(rows, places, summed).wait());
  std::ranges::fill(sum, 0.0F);
  each(cuts[own], cuts[own + 1], [&](std::size_t to, std::size_t from, std::size_t count) {
    std::copy_n(summed.data() + (from - places[own]), count, sum.data() + (to - cuts[own]));
  });
  return {};
}

}  // namespace teson::train

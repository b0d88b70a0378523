#include "teson/train/state/partition.h"

#include <algorithm>
#include <utility>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"

namespace teson::train {

TensorSlice TensorSlice::of(std::span<const std::int64_t> shape, int dimension, int parts,
                            int part) {
  TensorSlice slice{
      .parts = static_cast<std::size_t>(parts), .width = 1, .part = static_cast<std::size_t>(part)};
  for (std::size_t i = 0; i < shape.size(); ++i)
    (std::cmp_less(i, dimension) ? slice.rows : slice.width) *= static_cast<std::size_t>(shape[i]);
  TESON_CHECK(slice.width % slice.parts == 0, slice.width, parts);
  slice.width /= slice.parts;
  return slice;
}

Result<void> TensorSlice::read(std::size_t first, std::span<float> into,
                               const ReadFloats& whole) const {
  const auto place = [this](std::size_t i) {
    return (i / width * parts + part) * width + i % width;
  };
  if (rows == 1 || into.empty()) return whole(place(first), into);
  std::vector<float> around;
  for (const std::span<float> chunk : chunks_of(into, 16 * flat_block)) {
    const std::size_t begin = place(first);
    around.resize(place(first + chunk.size() - 1) + 1 - begin);
    TESON_TRY_VOID(whole(begin, around));
    for (std::size_t done = 0, count = 0; done < chunk.size(); done += count, first += count) {
      count = std::min(width - first % width, chunk.size() - done);
      std::copy_n(around.data() + (place(first) - begin), count, chunk.data() + done);
    }
  }
  return {};
}

Partition::Partition(FlatLayout whole, std::vector<Placement> placements, int stage, int parts,
                     int part)
    : whole_(std::move(whole)), placements_(std::move(placements)), parts_(parts), part_(part) {
  TESON_CHECK(placements_.size() == whole_.entries.size() &&
              std::ranges::is_sorted(placements_, {}, &Placement::stage));
  for (std::size_t i = 0; i < placements_.size(); ++i) {
    if (placements_[i].stage < stage) ++first_entry_;
    if (placements_[i].stage != stage) continue;
    FlatEntry entry = whole_.entries[i];
    if (parts > 1) entry.shape.at(static_cast<std::size_t>(placements_[i].dimension)) /= parts;
    local_.add(std::move(entry));
  }
}

TensorSlice Partition::slice_of(std::size_t whole_entry) const {
  return TensorSlice::of(whole_.entries[whole_entry].shape, placements_[whole_entry].dimension,
                         parts_, part_);
}

std::vector<std::size_t> Partition::block_cuts() const {
  std::vector<std::size_t> cuts{0};
  for (std::size_t i = 0; i < placements_.size(); ++i) {
    cuts.resize(static_cast<std::size_t>(stage_of(i)) + 2, cuts.back());
    cuts.back() +=
        static_cast<std::size_t>(ceil_div(whole_.entries[i].elements / parts_, flat_block));
  }
  return cuts;
}

Result<void> Partition::read(std::size_t first, std::span<float> into,
                             const ReadFloats& whole) const {
  std::ranges::fill(into, 0.0F);  // the gaps
  for (std::size_t i = 0; i < local_.entries.size(); ++i) {
    const auto offset = static_cast<std::size_t>(local_.entries[i].offset);
    const std::size_t begin = std::max(first, offset);
    const std::size_t end = std::min(first + into.size(),
                                     offset + static_cast<std::size_t>(local_.entries[i].elements));
    if (begin >= end) continue;
    const auto origin = static_cast<std::size_t>(whole_.entries[first_entry_ + i].offset);
    TESON_TRY_VOID(slice_of(first_entry_ + i)
                       .read(begin - offset, into.subspan(begin - first, end - begin),
                             [&](std::size_t element, std::span<float> values) {
                               return whole(origin + element, values);
                             }));
  }
  return {};
}

}  // namespace teson::train

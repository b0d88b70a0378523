#include "teson/train/recovery/stored_ranges.h"

namespace teson::train {

std::vector<StoredRange> stored_ranges(const ShardedState& state) {
  std::vector<StoredRange> ranges;
  const Partition* const partition = state.partition();
  if (partition == nullptr) {
    for (const Shards::Piece& piece : state.pieces())
      if (piece.elements > 0) ranges.push_back({piece.begin, piece.elements, piece});
    return ranges;
  }
  for (std::size_t i = 0; i < state.layout().entries.size(); ++i) {
    const FlatEntry& entry = state.layout().entries[i];
    const Shards::Piece own = state.piece_of(entry);
    if (own.elements == 0) continue;
    const FlatEntry& whole = partition->whole().entries[partition->first_entry() + i];
    const TensorSlice slice = partition->slice_of(partition->first_entry() + i);
    const std::size_t first = static_cast<std::size_t>(whole.offset) +
                              slice.part * static_cast<std::size_t>(entry.elements) + own.begin -
                              static_cast<std::size_t>(entry.offset);
    ranges.push_back({first, own.elements, own});
    const auto end = static_cast<std::size_t>(whole.offset + whole.elements);
    const auto gap = static_cast<std::size_t>(-whole.elements & (flat_alignment - 1));
    if (first + own.elements == end && gap > 0) ranges.push_back({end, gap, std::nullopt});
  }
  return ranges;
}

std::vector<checkpoint::BlockedMatrix> blocked_matrices(const ShardedState& state) {
  std::vector<checkpoint::BlockedMatrix> matrices;
  const Partition* const partition = state.partition();
  for (std::size_t i = 0; partition != nullptr && i < partition->whole().entries.size(); ++i) {
    const TensorSlice slice = partition->slice_of(i);
    if (slice.rows == 1 || slice.parts == 1) continue;
    const auto offset = static_cast<std::size_t>(partition->whole().entries[i].offset);
    matrices.push_back(
        {offset * sizeof(float), slice.rows, slice.parts, slice.width * sizeof(float)});
  }
  return matrices;
}

}  // namespace teson::train

#include "teson/train/state/shards.h"

#include <iterator>
#include <utility>

namespace teson::train {
namespace {

// The blocks before which a cut may lie, and the end.
std::vector<std::size_t> borders_of(const FlatLayout& layout,
                                    const std::vector<bool>& stays_whole) {
  std::vector<std::size_t> borders;
  for (std::size_t block = 0, entry = 0; block < layout.blocks.size(); ++block) {
    const std::int64_t begin = layout.blocks[block].begin;
    while (entry + 1 < stays_whole.size() && layout.entries[entry + 1].offset <= begin)
      ++entry;
    if (stays_whole.empty() || !stays_whole[entry] || layout.entries[entry].offset == begin)
      borders.push_back(block);
  }
  borders.push_back(layout.blocks.size());
  return borders;
}

}  // namespace

// A cut is the border of a block that is nearest to where the ranks before it would have their
// equal part of all buckets so far. So what one bucket cannot share out evenly, the next one does.
Shards::Shards(const FlatLayout& layout, std::vector<std::int64_t> buckets, int ranks,
               const std::vector<bool>& stays_whole)
    : layout_(layout),
      buckets_(std::move(buckets)),
      ranks_(static_cast<std::size_t>(ranks)),
      cuts_(buckets_.size() - 1) {
  const std::vector<std::size_t> borders = borders_of(layout, stays_whole);
  const auto at = [this](std::size_t block) { return static_cast<std::int64_t>(begin_of(block)); };
  std::vector<std::size_t> before(ranks_ + 1);
  auto end = borders.begin();
  for (std::size_t bucket = 0; bucket < cuts_.size(); ++bucket) {
    const std::int64_t bucket_end = buckets_[bucket + 1];
    const auto begin =
        std::exchange(end, std::ranges::lower_bound(end, borders.end(), bucket_end, {}, at));
    auto cut = begin;
    std::vector<std::size_t>& blocks = cuts_[bucket].blocks;
    for (std::size_t rank = 0; rank <= ranks_; ++rank) {
      const std::int64_t wanted = buckets_[bucket] +
                                  bucket_end * static_cast<std::int64_t>(rank) / ranks -
                                  static_cast<std::int64_t>(before[rank]);
      auto nearest = std::ranges::lower_bound(begin, end, wanted, {}, at);
      if (nearest != begin && wanted - at(*std::prev(nearest)) < at(*nearest) - wanted) --nearest;
      cut = std::max(cut, nearest);
      blocks.push_back(*cut);
    }
    cuts_[bucket].before = before;
    for (std::size_t rank = 0; rank <= ranks_; ++rank)
      before[rank] += begin_of(blocks[rank]) - begin_of(blocks.front());
  }
}

Shards::Piece Shards::piece_of(const Cuts& cuts, int rank) const {
  const auto at = static_cast<std::size_t>(rank);
  const std::size_t begin = begin_of(cuts.blocks[at]);
  return {begin, begin_of(cuts.blocks[at + 1]) - begin, cuts.before[at + 1] - cuts.before[at]};
}

const Shards::Cuts& Shards::cuts_at(std::size_t element) const {
  const auto after = std::upper_bound(buckets_.begin() + 1, buckets_.end() - 1,
                                      static_cast<std::int64_t>(element));
  return cuts_[static_cast<std::size_t>(after - buckets_.begin()) - 1];
}

std::vector<Shards::Piece> Shards::pieces(int rank) const {
  std::vector<Piece> pieces;
  for (const Cuts& cuts : cuts_)
    pieces.push_back(piece_of(cuts, rank));
  return pieces;
}

Shards::Piece Shards::piece(int rank, std::size_t begin, std::size_t end) const {
  const Piece whole = piece_of(cuts_at(begin), rank);
  const std::size_t first = std::clamp(begin, whole.begin, whole.begin + whole.elements);
  const std::size_t last = std::clamp(end, whole.begin, whole.begin + whole.elements);
  return {first, last - first, whole.place + first - whole.begin};
}

std::vector<std::size_t> Shards::cuts(std::size_t begin, std::size_t end) const {
  std::vector<std::size_t> cuts;
  for (const std::size_t block : cuts_at(begin).blocks)
    cuts.push_back(std::clamp(begin_of(block), begin, end) - begin);
  return cuts;
}

std::vector<std::int64_t> Shards::earliest_places() const {
  std::vector<std::int64_t> places{0};
  for (const Cuts& cuts : cuts_) {
    std::int64_t& end = places.emplace_back(layout_.elements);
    for (int rank = 0; std::cmp_less(rank, ranks_); ++rank) {
      const Piece piece = piece_of(cuts, rank);
      end = std::min(end, static_cast<std::int64_t>(piece.place + piece.elements));
    }
  }
  return places;
}

std::vector<FlatBlock> Shards::blocks(int rank) const {
  std::vector<FlatBlock> own;
  const auto at = static_cast<std::size_t>(rank);
  for (const Cuts& cuts : cuts_) {
    const Piece piece = piece_of(cuts, rank);
    const auto moved = static_cast<std::int64_t>(piece.begin - piece.place);
    for (std::size_t number = cuts.blocks[at]; number < cuts.blocks[at + 1]; ++number) {
      FlatBlock& block = own.emplace_back(layout_.blocks[number]);
      block.begin -= moved;
      block.end -= moved;
    }
  }
  return own;
}

std::vector<std::size_t> Shards::block_cuts() const {
  std::vector<std::size_t> cuts(ranks_ + 1);
  for (const Cuts& bucket : cuts_) {
    for (std::size_t rank = 0; rank <= ranks_; ++rank)
      cuts[rank] += bucket.blocks[rank] - bucket.blocks.front();
  }
  return cuts;
}

}  // namespace teson::train

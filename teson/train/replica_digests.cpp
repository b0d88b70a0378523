// What tells states apart.
#include <algorithm>

#include "teson/base/hash.h"
#include "teson/train/replica.h"

namespace teson::train {

std::uint64_t Replica::state_digest(bool whole) const {
  std::vector<std::span<const float>> looked_at;
  std::int64_t number = 0;  // of an own block
  auto piece = pieces_.begin();
  for (const FlatBlock& block : engine_->layout().blocks) {
    const auto begin = static_cast<std::size_t>(block.begin);
    const auto size = static_cast<std::size_t>(block.end - block.begin);
    while (piece != pieces_.end() && piece->begin + piece->elements <= begin)
      ++piece;
    if (piece == pieces_.end() || begin < piece->begin) {
      if (!shared_->in_buckets()) looked_at.push_back(weights().subspan(begin, size));
    } else if (const auto turn = number++ + state_.step; whole || turn % state_parts == 0) {
      for (const float* const place : places_of(*piece))
        looked_at.emplace_back(place + (begin - piece->begin), size);
    }
  }
  std::vector<std::uint64_t> digests(looked_at.size());
  arrays_->digest(looked_at, digests);
  digests.insert(digests.end(), state_.missed_updates.begin(), state_.missed_updates.end());
  return hash64(std::as_bytes(std::span(digests)));
}

Result<std::uint64_t> Replica::weights_hash(std::uint64_t seed) const {
  // Of all blocks, of which this rank finds those of its own.
  std::vector<std::uint64_t> digests(engine_->layout().blocks.size());
  std::vector<std::span<const float>> own;
  for (const Shards::Piece& piece : pieces_) {
    for (const FlatBlock& block : blocks_of(piece)) {
      own.push_back(
          weights().subspan(piece.begin - piece.place + static_cast<std::size_t>(block.begin),
                            static_cast<std::size_t>(block.end - block.begin)));
    }
  }
  const std::vector<std::size_t> cuts = shards_.block_cuts();
  const std::size_t first_own = cuts[static_cast<std::size_t>(group_.rank())];
  arrays_->digest(own, std::span(digests).subspan(first_own, own.size()));
  TESON_TRY_VOID(group_.all_gather_shares(std::span(digests), cuts));
  digests = shards_.in_order(digests);
  return hash64(std::as_bytes(std::span(digests)), seed);
}

Result<std::string> Replica::weights_sha256(const std::function<void()>& on_progress) const {
  std::vector<const FlatEntry*> entries;
  for (const auto& entry : engine_->layout().entries)
    entries.push_back(&entry);
  std::sort(entries.begin(), entries.end(),
            [](const auto* a, const auto* b) { return a->name < b->name; });
  Sha256 sha;
  for (const auto* entry : entries) {
    const auto begin = static_cast<std::size_t>(entry->offset);
    const auto elements = static_cast<std::size_t>(entry->elements);
    if (shared_) TESON_TRY_VOID(shared_->fetch(begin, begin + elements));
    const HostCopy parameter(*arrays_, weights().data() + begin, elements);
    parameter.load();
    sha.update(std::as_bytes(parameter.floats()));
    if (shared_) shared_->forget(begin, begin + elements);
    on_progress();
  }
  return sha.finish();
}

}  // namespace teson::train

#include "teson/train/sharding/frozen_shard.h"

#include "teson/base/pages.h"
#include "teson/train/sharding/group_memory.h"

namespace teson::train {

Result<std::unique_ptr<FrozenShard>> FrozenShard::load(const StoreParts& parts,
                                                       PassBuckets& trained) {
  std::unique_ptr<FrozenShard> shard(new FrozenShard(parts, trained));
  const std::span<std::byte> pages = shard->model_.weights().frozen;
  TESON_TRY(const Fd file, open_group_memory(parts.group, whole_pages(pages.size())));
  if (file) {
    TESON_TRY_VOID(put_group_memory(file, 0, pages, {}));
  } else {
    shard->gatherer_.emplace(parts.group, *parts.frozen_shards, /*keeps=*/false, parts.prefetch);
  }
  // No rank reads a mapped shard before its owner has loaded it.
  TESON_TRY_VOID(
      parts.group.agree(shard->load_pieces(parts.frozen_shards->pieces(parts.group.rank()))));
  return shard;
}

Result<void> FrozenShard::load_pieces(std::span<const Shards::Piece> pieces) {
  const std::int64_t first = model_.layout().elements;
  for (std::size_t bucket = 0; bucket < pieces.size(); ++bucket) {
    const Shards::Piece& piece = pieces[bucket];
    TESON_TRY_VOID(model_.load(first + static_cast<std::int64_t>(piece.begin),
                               first + static_cast<std::int64_t>(piece.begin + piece.elements)));
    if (gatherer_) {
      // Huge pages reach beyond the piece.
      gatherer_->drop(model_.weights().frozen, bucket);
    } else {
      own_common_bytes_ += piece.elements * model_.width_at(first);
    }
  }
  return {};
}

Result<void> FrozenShard::gather(std::span<const std::size_t> buckets,
                                 const std::optional<Lookup>& lookup) {
  const bool is_frozen = buckets.front() >= first_;
  same_kind_.clear();
  for (const std::size_t bucket : buckets)
    if ((bucket >= first_) == is_frozen) same_kind_.push_back(is_frozen ? bucket - first_ : bucket);
  if (!is_frozen) return trained_.gather(same_kind_, lookup);
  if (gatherer_) TESON_TRY_VOID(gatherer_->gather(model_.weights().frozen, same_kind_, lookup));
  return {};
}

void FrozenShard::drop(std::size_t bucket) {
  if (bucket < first_) return trained_.drop(bucket);
  if (gatherer_) gatherer_->drop(model_.weights().frozen, bucket - first_);
}

}  // namespace teson::train

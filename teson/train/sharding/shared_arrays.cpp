#include "teson/train/sharding/shared_arrays.h"

#include "teson/comm/work.h"
#include "teson/train/sharding/gathered_arrays.h"
#include "teson/train/sharding/mapped_arrays.h"

namespace teson::train {

Result<std::unique_ptr<SharedArrays>> SharedArrays::create(const Parts& parts) {
  TESON_TRY(auto shared, mapped_arrays(parts));
  if (!shared) shared = gathered_arrays(parts);
  if (parts.frozen_shards != nullptr) {
    TESON_TRY(shared->frozen_, FrozenShard::load(parts, *shared));
    auto cuts = join_buckets(parts.shards.buckets(), parts.frozen_shards->buckets());
    TESON_TRY(shared->pass_weights_, parts.engine.share(std::move(cuts), *shared->frozen_));
  } else if (shared->in_buckets()) {
    TESON_TRY(shared->pass_weights_, parts.engine.share(parts.shards.buckets(), *shared));
  }
  shared->forget(0, shared->elements());
  return shared;
}

SharedArrays::SharedArrays(const Parts& parts)
    : HostStore(parts), pieces_(parts.shards.pieces(parts.group.rank())) {}

void SharedArrays::publish_pieces() const {
  for (const Shards::Piece& piece : pieces_) {
    parts().engine.publish(static_cast<std::int64_t>(piece.begin),
                           static_cast<std::int64_t>(piece.begin + piece.elements));
  }
}

Result<void> SharedArrays::visit(const FlatEntry& entry, const Visit& show) {
  const auto begin = static_cast<std::size_t>(entry.offset);
  const auto end = static_cast<std::size_t>(entry.offset + entry.elements);
  TESON_TRY_VOID(fetch(begin, end));
  TESON_TRY_VOID(HostStore::visit(entry, show));
  forget(begin, end);
  return {};
}

Result<float> SharedArrays::add_gradient(const Microbatch& microbatch, float* shard) {
  const std::span sum(shard, pieces_.back().place + pieces_.back().elements);
  listener_ = microbatch.listener;
  auto loss = add_to_lane(microbatch.batch, microbatch.last ? sum_into(sum) : Take());
  listener_ = nullptr;
  return loss;
}

void SharedArrays::on_taken(std::size_t begin, std::size_t end) const {
  if (listener_ == nullptr) return;
  const Shards::Piece own = shards().piece(group().rank(), begin, end);
  listener_->on_final(own.place, own.place + own.elements);
}

Result<float> SharedArrays::trial(const data::Batch& batch, std::span<std::uint64_t> digests) {
  return add_to_lane(batch, [&](std::size_t begin, std::span<const float> part) {
    add_digests(begin, part, digests);
    return comm::ended_work({});
  });
}

Result<float> SharedArrays::add_to_lane(const data::Batch& batch, const Take& take) {
  take_ = take ? &take : nullptr;
  taken_.assign(buckets(), false);
  auto loss = parts().engine.add_gradient(batch, gradient());
  if (!loss || take_ == nullptr) return loss;
  // What the engine did not speak of.
  for (std::size_t bucket = 0; bucket < taken_.size(); ++bucket)
    if (!taken_[bucket]) TESON_TRY_VOID(scatter(bucket));
  TESON_TRY_VOID(end_lane());
  return loss;
}

Result<void> SharedArrays::scatter(std::size_t bucket) {
  if (take_ == nullptr) return {};  // the lane's next batch adds to it
  taken_[bucket] = true;
  return give(bucket);
}

}  // namespace teson::train

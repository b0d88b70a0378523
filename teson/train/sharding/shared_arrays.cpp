#include "teson/train/sharding/shared_arrays.h"

#include "teson/base/pages.h"
#include "teson/comm/work.h"
#include "teson/train/sharding/gathered_arrays.h"
#include "teson/train/sharding/mapped_arrays.h"

namespace teson::train {

Result<std::unique_ptr<SharedArrays>> SharedArrays::create(const Parts& parts, bool may_map) {
  if (parts.share != job::Share::update && parts.engine.pass().traits().gathers == Gathers::never) {
    return fail(ErrorKind::invalid,
                "cluster.share: expected \"update\" for a model that does not run as a graph");
  }
  std::unique_ptr<SharedArrays> shared;
  if (may_map) {
    TESON_TRY(shared, mapped_arrays(parts));
  }
  if (!shared) shared = gathered_arrays(parts);
  if (parts.frozen_shards != nullptr) {
    TESON_TRY(shared->frozen_, FrozenShard::load(parts, *shared));
    shared->sharding_.add_frozen(parts.frozen_shards->buckets());
  }
  shared->forget(0, shared->elements());
  TESON_TRY_VOID(shared->connect_experts());
  return shared;
}

Result<void> SharedArrays::connect_experts() {
  const auto find = [this](const Shards::Piece& piece, bool is_frozen) {
    const std::size_t width = model().width_at(is_frozen ? model().layout().elements : 0);
    const std::span<std::byte> array = is_frozen ? model().weights().frozen : pass_weights();
    return PassExperts::Weights{array.data() + piece.begin * width, width};
  };
  TESON_TRY(experts_, PassExperts::connect(parts(), find));
  if (!experts_) return {};
  experts_->on_summed = [this](std::size_t bucket) {
    const auto [begin, end] = range(bucket);
    // The pass has kept its earlier microbatches' gradients there.
    if (!experts_->is_first)
      clear_pages(std::as_writable_bytes(std::span(gradient() + begin, end - begin)));
    taken_[bucket] = true;
    on_taken(begin, end);
  };
  return {};
}

SharedArrays::SharedArrays(const Parts& parts)
    : HostStore(parts),
      pieces_(parts.shards.pieces(parts.group.rank())),
      sharding_{.cuts = parts.shards.buckets()} {}

void SharedArrays::publish_pieces() const {
  for (const Shards::Piece& piece : pieces_) {
    publish(model(), static_cast<std::int64_t>(piece.begin),
            static_cast<std::int64_t>(piece.begin + piece.elements), parts().parallel_for);
  }
}

Result<PassResult> SharedArrays::run(PassCall call) {
  if (in_buckets()) {
    call.buckets = frozen_ ? static_cast<PassBuckets*>(frozen_.get()) : this;
    call.sharding = &sharding_;
    call.experts = experts_.get();
  }
  return HostStore::run(call);
}

Result<void> SharedArrays::visit(const FlatEntry& entry, const Visit& show) {
  const auto begin = static_cast<std::size_t>(entry.offset);
  const auto end = static_cast<std::size_t>(entry.offset + entry.elements);
  TESON_TRY_VOID(fetch(begin, end));
  TESON_TRY_VOID(HostStore::visit(entry, show));
  forget(begin, end);
  return {};
}

Result<PassResult> SharedArrays::add_gradient(const Microbatch& microbatch, float* shard) {
  const std::span sum(shard, pieces_.back().place + pieces_.back().elements);
  listener_ = microbatch.listener;
  if (experts_) experts_->begin(microbatch, shard);
  auto result = add_to_lane(microbatch.batch, microbatch.last ? sum_into(sum) : Take());
  listener_ = nullptr;
  return result;
}

void SharedArrays::on_taken(std::size_t begin, std::size_t end) const {
  if (listener_ == nullptr) return;
  const Shards::Piece own = shards().piece(group().rank(), begin, end);
  listener_->on_final(own.place, own.place + own.elements);
}

Result<float> SharedArrays::trial(const data::Batch& batch, std::span<std::uint64_t> digests) {
  const Take digest = [&](std::size_t begin, std::span<const float> part) {
    add_digests(begin, part, digests);
    return comm::ended_work({});
  };
  if (experts_) experts_->begin({batch}, nullptr);
  return add_to_lane(batch, digest).map([](const PassResult& result) { return result.loss; });
}

Result<PassResult> SharedArrays::add_to_lane(const data::Batch& batch, const Take& take) {
  take_ = take ? &take : nullptr;
  taken_.assign(buckets(), false);
  auto result = run({.batch = batch, .gradient = gradient()});
  if (!result || take_ == nullptr) return result;
  // What the pass did not speak of.
  for (std::size_t bucket = 0; bucket < taken_.size(); ++bucket)
    if (!taken_[bucket]) TESON_TRY_VOID(scatter(bucket));
  TESON_TRY_VOID(end_lane());
  return result;
}

Result<void> SharedArrays::scatter(std::size_t bucket) {
  if (take_ == nullptr) return {};  // the lane's next batch adds to it
  taken_[bucket] = true;
  return give(bucket);
}

}  // namespace teson::train

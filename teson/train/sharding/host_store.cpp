#include "teson/train/sharding/host_store.h"

#include <algorithm>

#include "teson/base/ceil_div.h"
#include "teson/base/hash.h"
#include "teson/profile/scope.h"

namespace teson::train {

void publish(const Model& model, std::int64_t begin, std::int64_t end, const ParallelFor& threads) {
  if (model.dtypes().trained != job::Compute::bf16) return;
  threads(ceil_div(end - begin, flat_block), [&](std::int64_t first, std::int64_t last) {
    model.publish(begin + first * flat_block, std::min(end, begin + last * flat_block));
  });
}

Result<void> HostStore::initialize() {
  for (const Shards::Piece& piece : parts_.shards.pieces(parts_.group.rank())) {
    TESON_TRY_VOID(model().load(static_cast<std::int64_t>(piece.begin),
                                static_cast<std::int64_t>(piece.begin + piece.elements)));
  }
  return parts_.frozen_shards ? Result<void>() : model().load_frozen();
}

Result<void> HostStore::weights_changed() {
  publish(model(), 0, model().layout().elements, parts_.parallel_for);
  return {};
}

Result<void> HostStore::visit(const FlatEntry& entry, const Visit& show) {
  show({model().master().data() + entry.offset, static_cast<std::size_t>(entry.elements)});
  return {};
}

Result<PassResult> HostStore::run(PassCall call) {
  call.weights = model().weights();
  return parts_.engine.pass().run(call);
}

Result<PassResult> HostStore::add_gradient(const Microbatch& microbatch, float* shard) {
  if (microbatch.first)
    profile::in_phase("zeroing gradients", [&] { parts_.arrays.clear(shard, elements()); });
  return run({.batch = microbatch.batch, .gradient = shard, .listener = microbatch.listener});
}

Result<float> HostStore::trial(const data::Batch& batch, std::span<std::uint64_t> digests) {
  const Array gradient = parts_.arrays.allocate(elements());
  TESON_TRY(const PassResult result, add_gradient({batch}, gradient.get()));
  add_digests(0, {gradient.get(), elements()}, digests);
  return result.loss;
}

// A large parameter comes in several parts, and has the same digest however it is cut: see
// SharedArrays::Take.
void HostStore::add_digests(std::size_t begin, std::span<const float> part,
                            std::span<std::uint64_t> digests) const {
  constexpr auto block = static_cast<std::size_t>(flat_block);
  for (std::size_t i = 0; i < digests.size(); ++i) {
    const FlatEntry& entry = parts_.engine.layout().entries[i];
    const auto offset = static_cast<std::size_t>(entry.offset);
    const std::size_t last =
        std::clamp(offset + static_cast<std::size_t>(entry.elements), begin, begin + part.size());
    for (std::size_t first = std::clamp(offset, begin, last); first < last;) {
      const std::size_t count = std::min(last - first, block - (first - begin) % block);
      digests[i] = hash64(std::as_bytes(part.subspan(first - begin, count)), digests[i]);
      first += count;
    }
  }
}

}  // namespace teson::train

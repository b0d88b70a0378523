#include "teson/train/sharding/pass_experts.h"

#include <algorithm>
#include <utility>

namespace teson::train {

Result<std::unique_ptr<PassExperts>> PassExperts::connect(const StoreParts& parts,
                                                          FindWeights find) {
  if (parts.group.size() == 1 ||
      std::ranges::none_of(parts.engine.model().parameters(), &job::Parameter::stays_with_owner))
    return nullptr;
  TESON_TRY(auto exchange, ShardExchange::connect(parts.group, parts.arrays));
  return std::make_unique<PassExperts>(PassExperts{
      .parts = parts, .exchange = std::move(exchange), .find_weights = std::move(find)});
}

PassExperts::Shard PassExperts::shard(std::size_t bucket) const {
  const std::size_t trained = parts.shards.buckets().size() - 1;
  const bool is_frozen = bucket >= trained;
  const Shards& shards = is_frozen ? *parts.frozen_shards : parts.shards;
  const std::size_t own = is_frozen ? bucket - trained : bucket;
  const auto begin = static_cast<std::size_t>(shards.buckets()[own]);
  const auto end = static_cast<std::size_t>(shards.buckets()[own + 1]);
  const Shards::Piece piece = shards.piece(parts.group.rank(), begin, end);
  return {.weights = find_weights(piece, is_frozen),
          .sum = is_frozen || sum == nullptr ? nullptr : sum + piece.place,
          .cuts = shards.cuts(begin, end)};
}

void PassExperts::begin(const Microbatch& microbatch, float* shard) {
  is_first = microbatch.first;
  is_last = microbatch.last;
  sum = shard;
}

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "teson/train/sharding/bucket_gatherer.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::train {

/// A rank's shard of the frozen weights, in host memory. Ranks on one host map each other's shards;
/// otherwise they all-gather a bucket while a pass reads it.
///
/// It serves a pass's frozen buckets (see plan::Sharding), and forwards the others to `trained`.
class FrozenShard final : public PassBuckets {
 public:
  /// A collective of the group, for parts with `frozen_shards`. `trained` outlives this.
  static Result<std::unique_ptr<FrozenShard>> load(const StoreParts& parts, PassBuckets& trained);

  Result<void> gather(std::span<const std::size_t> buckets,
                      const std::optional<Lookup>& lookup) override;
  void drop(std::size_t bucket) override;
  Result<void> scatter(std::size_t bucket) override { return trained_.scatter(bucket); }

  /// See ParameterStore::own_common_bytes.
  std::size_t own_common_bytes() const { return own_common_bytes_; }

 private:
  FrozenShard(const StoreParts& parts, PassBuckets& trained)
      : trained_(trained),
        first_(parts.shards.buckets().size() - 1),
        model_(parts.engine.model()) {}
  Result<void> load_pieces(std::span<const Shards::Piece> pieces);

  PassBuckets& trained_;
  std::size_t first_;  ///< the number of the first frozen bucket
  const Model& model_;
  std::optional<BucketGatherer> gatherer_;  ///< none if the shards are mapped
  std::size_t own_common_bytes_ = 0;
  std::vector<std::size_t> same_kind_;  ///< scratch of gather()
};

}  // namespace teson::train

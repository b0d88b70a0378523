#include "teson/train/sharding/gathered_arrays.h"

#include <map>
#include <optional>

#include "teson/base/pages.h"
#include "teson/comm/work.h"
#include "teson/train/sharding/bucket_gatherer.h"

namespace teson::train {
namespace {

class GatheredArrays final : public SharedArrays {
 public:
  explicit GatheredArrays(const Parts& of)
      : SharedArrays(of),
        gradient_(of.arrays.allocate(elements())),
        gatherer_(of.group, of.shards, /*keeps=*/of.share == job::Share::gradients, of.prefetch),
        leaving_(of.group, of.shards, of.prefetch) {
    clear_gradient(0, elements());
  }

  Result<void> weights_changed() override;
  Result<void> fetch(std::size_t begin, std::size_t end) override;
  void forget(std::size_t begin, std::size_t end) override;
  Result<PassResult> add_to_lane(const data::Batch& batch, const Take& take) override;
  Take sum_into(std::span<float> shard) const override;

 private:
  Result<void> gather(std::span<const std::size_t> wanted,
                      const std::optional<Lookup>& lookup) override;
  void drop(std::size_t bucket) override { gatherer_.drop(pass_weights(), bucket); }
  float* gradient() const override { return gradient_.get(); }
  Result<void> give(std::size_t bucket) override;
  Result<void> end_lane() override;

  Result<void> finish_oldest_given();
  void clear_gradient(std::size_t begin, std::size_t end);
  std::span<float> weights() const { return model().master(); }

  Array gradient_;
  BucketGatherer gatherer_;
  BucketTransfers leaving_;                  ///< gradients
  std::map<std::size_t, TableRows> tables_;  ///< by bucket's begin: looked up by the lane
};

Result<void> GatheredArrays::weights_changed() {
  if (in_buckets()) {
    publish_pieces();
    gatherer_.invalidate(0, elements());
    return {};
  }
  for (std::size_t bucket = 0; bucket < buckets(); ++bucket) {
    const auto [begin, end] = range(bucket);
    TESON_TRY_VOID(group().all_gather_shares(weights().subspan(begin, end - begin),
                                             shards().cuts(begin, end)));
  }
  return HostStore::weights_changed();
}

Result<void> GatheredArrays::fetch(std::size_t begin, std::size_t end) {
  if (!in_buckets()) return {};
  return group().all_gather_shares(weights().subspan(begin, end - begin),
                                   shards().cuts(begin, end));
}

void GatheredArrays::forget(std::size_t begin, std::size_t end) {
  if (!in_buckets()) return;
  gatherer_.free_others(std::as_writable_bytes(weights()), begin, end);
  gatherer_.free_others(pass_weights(), begin, end);
  gatherer_.invalidate(begin, end);
}

Result<void> GatheredArrays::gather(std::span<const std::size_t> wanted,
                                    const std::optional<Lookup>& lookup) {
  TESON_TRY(const auto rows, gatherer_.gather(pass_weights(), wanted, lookup));
  if (rows) tables_.try_emplace(range(wanted.front()).first, *rows).first->second.add(*rows);
  return {};
}

Result<PassResult> GatheredArrays::add_to_lane(const data::Batch& batch, const Take& take) {
  // A pass that fails, or throws, leaves transfers behind. They use memory that its caller frees.
  const struct End {
    GatheredArrays& arrays;
    ~End() {
      arrays.gatherer_.abort();
      arrays.leaving_.abort();
    }
  } end{*this};
  return SharedArrays::add_to_lane(batch, take);
}

Result<void> GatheredArrays::give(std::size_t bucket) {
  while (!leaving_.empty() && (leaving_.is_oldest_done() || !leaving_.has_room()))
    TESON_TRY_VOID(finish_oldest_given());
  const auto [begin, end] = range(bucket);
  leaving_.add(bucket, take()(begin, {gradient_.get() + begin, end - begin}));
  return leaving_.overlaps() ? Result<void>() : finish_oldest_given();
}

Result<void> GatheredArrays::end_lane() {
  while (!leaving_.empty())
    TESON_TRY_VOID(finish_oldest_given());
  tables_.clear();
  return {};
}

Result<void> GatheredArrays::finish_oldest_given() {
  TESON_TRY(const std::size_t bucket, leaving_.finish_oldest());
  const auto [begin, end] = range(bucket);
  on_taken(begin, end);
  clear_gradient(begin, end);
  return {};
}

// Memory that is given back comes again page by page, which takes time: so only where it is to be
// saved.
void GatheredArrays::clear_gradient(std::size_t begin, std::size_t end) {
  float* const first = gradient_.get() + begin;
  if (!in_buckets()) return parts().arrays.clear(first, end - begin);
  clear_pages(std::as_writable_bytes(std::span(first, end - begin)));
}

SharedArrays::Take GatheredArrays::sum_into(std::span<float> shard) const {
  return [this, shard](std::size_t begin, std::span<const float> part) {
    const std::size_t end = begin + part.size();
    const std::vector<std::size_t> cuts = shards().cuts(begin, end);
    const Shards::Piece own = shards().piece(group().rank(), begin, end);
    const std::span<float> sum = shard.subspan(own.place, own.elements);
    if (const auto table = tables_.find(begin); table != tables_.end() && table->second.are_few())
      return comm::ended_work(table->second.reduce_scatter(group(), part, cuts, sum));
    return group().ranks().reduce_scatter(part, cuts, sum);
  };
}

}  // namespace

std::unique_ptr<SharedArrays> gathered_arrays(const SharedArrays::Parts& parts) {
  return std::make_unique<GatheredArrays>(parts);
}

}  // namespace teson::train

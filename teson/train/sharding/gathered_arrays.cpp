#include "teson/train/sharding/gathered_arrays.h"

#include <algorithm>
#include <deque>
#include <map>
#include <optional>

#include "teson/base/check.h"
#include "teson/base/pages.h"
#include "teson/comm/work.h"
#include "teson/train/sharding/table_rows.h"

namespace teson::train {
namespace {

class GatheredArrays final : public SharedArrays {
 public:
  explicit GatheredArrays(const Parts& of)
      : SharedArrays(of),
        gradient_(of.arrays.allocate(elements())),
        here_(buckets(), Here::own_piece) {
    for (std::size_t bucket = 0; bucket < buckets(); ++bucket)
      largest_ = std::max(largest_, range(bucket).second - range(bucket).first);
    clear_gradient(0, elements());
  }

  Result<void> weights_changed() override;
  Result<void> fetch(std::size_t begin, std::size_t end) override;
  void forget(std::size_t begin, std::size_t end) override;
  Result<float> add_to_lane(const data::Batch& batch, const Take& take) override;
  Take sum_into(std::span<float> shard) const override;

 private:
  Result<void> gather(std::span<const std::size_t> wanted,
                      const std::optional<Lookup>& lookup) override;
  void drop(std::size_t bucket) override;
  float* gradient() const override { return gradient_.get(); }
  Result<void> give(std::size_t bucket) override;
  Result<void> end_lane() override;

  struct Transfer {
    std::size_t bucket;
    comm::Work work;
  };
  using Transfers = std::deque<Transfer>;
  /// Through all passes until they change.
  bool keeps_weights() const { return parts().share == job::Share::gradients; }
  bool has_room(const Transfers& transfers) const;
  void begin_gather(std::size_t bucket);
  void begin_gathers(std::span<const std::size_t> wanted);
  Result<bool> gather_rows(std::size_t bucket, const Lookup& lookup);
  Result<void> finish_oldest_given();
  void abort_transfers();
  void clear_gradient(std::size_t begin, std::size_t end);
  void forget_others(std::span<std::byte> array, std::size_t begin, std::size_t end) const;
  std::span<float> weights() const { return {parts().engine.weights(), elements()}; }

  Array gradient_;
  Transfers coming_, leaving_;  ///< weights, and gradients
  /// Of a bucket's weights, as passes read them.
  enum class Here : std::uint8_t { own_piece, coming, all };
  std::vector<Here> here_;
  std::size_t largest_ = 0;                  ///< elements of a bucket
  std::map<std::size_t, TableRows> tables_;  ///< by bucket's begin: looked up by the lane
};

Result<void> GatheredArrays::weights_changed() {
  if (in_buckets()) {
    publish_pieces();
    std::ranges::fill(here_, Here::own_piece);
    return {};
  }
  for (std::size_t bucket = 0; bucket < buckets(); ++bucket) {
    const auto [begin, end] = range(bucket);
    TESON_TRY_VOID(group().all_gather_shares(weights().subspan(begin, end - begin),
                                             shards().cuts(begin, end)));
  }
  parts().engine.publish();
  return {};
}

Result<void> GatheredArrays::fetch(std::size_t begin, std::size_t end) {
  if (!in_buckets()) return {};
  return group().all_gather_shares(weights().subspan(begin, end - begin),
                                   shards().cuts(begin, end));
}

void GatheredArrays::forget(std::size_t begin, std::size_t end) {
  if (!in_buckets()) return;
  forget_others(std::as_writable_bytes(weights()), begin, end);
  forget_others(pass_weights(), begin, end);
  for (std::size_t bucket = 0; bucket < buckets(); ++bucket)
    if (range(bucket).first < end && begin < range(bucket).second) here_[bucket] = Here::own_piece;
}

void GatheredArrays::forget_others(std::span<std::byte> array, std::size_t begin,
                                   std::size_t end) const {
  const std::size_t width = array.size() / elements();
  const auto clear_until = [&](std::size_t place) {
    if (begin < place) clear_pages(array.subspan(begin * width, (place - begin) * width));
  };
  for (const Shards::Piece& piece : pieces()) {
    clear_until(std::min(piece.begin, end));
    begin = std::max(begin, piece.begin + piece.elements);
  }
  clear_until(end);
}

void GatheredArrays::begin_gather(std::size_t bucket) {
  const std::size_t width = pass_weights().size() / elements();
  const auto [begin, end] = range(bucket);
  std::vector<std::size_t> bytes = shards().cuts(begin, end);
  for (std::size_t& cut : bytes)
    cut *= width;
  coming_.push_back(
      {bucket, group().ranks().all_gather_shares(
                   pass_weights().subspan(begin * width, (end - begin) * width), bytes)});
  here_[bucket] = Here::coming;
}

// Another transfer may begin while those on their way have no more than the largest bucket.
bool GatheredArrays::has_room(const Transfers& transfers) const {
  std::size_t elements = 0;
  for (const Transfer& transfer : transfers)
    elements += range(transfer.bucket).second - range(transfer.bucket).first;
  return elements <= largest_;
}

// Of what the pass wants after the first bucket. One that is dropped in between can come again only
// then.
void GatheredArrays::begin_gathers(std::span<const std::size_t> wanted) {
  for (const std::size_t next : wanted.subspan(1 + (keeps_weights() ? 0 : coming_.size()))) {
    const bool is_missing = here_[next] == Here::own_piece;
    if (is_missing ? !has_room(coming_) : !keeps_weights()) return;
    if (is_missing) begin_gather(next);
  }
}

Result<void> GatheredArrays::gather(std::span<const std::size_t> wanted,
                                    const std::optional<Lookup>& lookup) {
  const std::size_t bucket = wanted.front();
  if (here_[bucket] == Here::all) return {};
  bool has_rows = false;
  if (lookup && coming_.empty()) {
    TESON_TRY(has_rows, gather_rows(bucket, *lookup));
  }
  if (!has_rows) {
    if (here_[bucket] == Here::own_piece) begin_gather(bucket);
    TESON_CHECK(coming_.front().bucket == bucket, coming_.front().bucket, bucket);
    TESON_TRY_VOID(coming_.front().work.wait());
    coming_.pop_front();
    here_[bucket] = Here::all;
  }
  begin_gathers(wanted);
  return {};
}

// False if they are so many that the whole table may as well come.
Result<bool> GatheredArrays::gather_rows(std::size_t bucket, const Lookup& lookup) {
  const auto [begin, end] = range(bucket);
  TableRows rows((end - begin) / lookup.columns, lookup.columns);
  TESON_TRY_VOID(rows.add(group(), lookup.rows));
  tables_.try_emplace(begin, rows).first->second.add(rows);
  if (!rows.are_few()) return false;
  const std::size_t width = pass_weights().size() / elements();
  TESON_TRY_VOID(rows.gather(group(), pass_weights().subspan(begin * width, (end - begin) * width),
                             shards().cuts(begin, end)));
  return true;
}

void GatheredArrays::drop(std::size_t bucket) {
  if (keeps_weights()) return;
  here_[bucket] = Here::own_piece;
  const auto [begin, end] = range(bucket);
  forget_others(pass_weights(), begin, end);
}

Result<float> GatheredArrays::add_to_lane(const data::Batch& batch, const Take& take) {
  // A pass that fails, or throws, leaves transfers behind. They use memory that its caller frees.
  const struct End {
    GatheredArrays& arrays;
    ~End() { arrays.abort_transfers(); }
  } end{*this};
  return SharedArrays::add_to_lane(batch, take);
}

void GatheredArrays::abort_transfers() {
  for (Transfers* const transfers : {&coming_, &leaving_}) {
    if (transfers->empty()) continue;
    group().ranks().abort({ErrorKind::aborted, "a pass has failed"});
    for (const Transfer& transfer : *transfers)
      (void)transfer.work.wait();
    transfers->clear();
  }
}

Result<void> GatheredArrays::give(std::size_t bucket) {
  while (!leaving_.empty() && (leaving_.front().work.done() || !has_room(leaving_)))
    TESON_TRY_VOID(finish_oldest_given());
  const auto [begin, end] = range(bucket);
  leaving_.push_back({bucket, take()(begin, {gradient_.get() + begin, end - begin})});
  return {};
}

Result<void> GatheredArrays::end_lane() {
  while (!leaving_.empty())
    TESON_TRY_VOID(finish_oldest_given());
  tables_.clear();
  return {};
}

Result<void> GatheredArrays::finish_oldest_given() {
  TESON_TRY_VOID(leaving_.front().work.wait());
  const auto [begin, end] = range(leaving_.front().bucket);
  leaving_.pop_front();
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

#include "teson/train/sharding/bucket_gatherer.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/pages.h"
#include "teson/plan/buckets.h"

namespace teson::train {

BucketTransfers::BucketTransfers(const Group& group, const Shards& shards,
                                 std::optional<std::int64_t> prefetch)
    : group_(group), shards_(shards), window_(plan::prefetch_window(shards.buckets(), prefetch)) {}

bool BucketTransfers::has_room() const {
  std::int64_t sum = 0;
  for (const Transfer& transfer : transfers_)
    sum += elements(transfer.bucket);
  return overlaps() && sum <= window_;
}

void BucketTransfers::add(std::size_t bucket, comm::Work work) {
  transfers_.push_back({bucket, std::move(work)});
}

Result<std::size_t> BucketTransfers::finish_oldest() {
  TESON_TRY_VOID(transfers_.front().work.wait());
  const std::size_t bucket = transfers_.front().bucket;
  transfers_.pop_front();
  return bucket;
}

void BucketTransfers::abort() {
  if (transfers_.empty()) return;
  group_.ranks().abort({ErrorKind::aborted, "a pass has failed"});
  for (const Transfer& transfer : transfers_)
    (void)transfer.work.wait();
  transfers_.clear();
}

BucketGatherer::BucketGatherer(const Group& group, const Shards& shards, bool keeps,
                               std::optional<std::int64_t> prefetch)
    : group_(group),
      shards_(shards),
      keeps_(keeps),
      pieces_(shards.pieces(group.rank())),
      here_(pieces_.size(), Here::own_piece),
      in_flight_(group, shards, prefetch) {}

Result<std::optional<TableRows>> BucketGatherer::gather(std::span<std::byte> array,
                                                        std::span<const std::size_t> wanted,
                                                        const std::optional<Lookup>& lookup) {
  const std::size_t bucket = wanted.front();
  std::optional<TableRows> rows;
  if (here_[bucket] == Here::all) return rows;
  if (lookup && in_flight_.empty()) {
    rows.emplace((cut(bucket + 1) - cut(bucket)) / lookup->columns, lookup->columns);
    TESON_TRY_VOID(rows->add(group_, lookup->rows));
  }
  if (rows && rows->are_few()) {
    TESON_TRY_VOID(
        rows->gather(group_, part(array, bucket), shards_.cuts(cut(bucket), cut(bucket + 1))));
  } else {
    if (here_[bucket] == Here::own_piece) start(array, bucket);
    TESON_TRY(const std::size_t arrived, in_flight_.finish_oldest());
    TESON_CHECK(arrived == bucket, arrived, bucket);
    here_[bucket] = Here::all;
  }
  prefetch(array, wanted);
  return rows;
}

void BucketGatherer::start(std::span<std::byte> array, std::size_t bucket) {
  std::vector<std::size_t> bytes = shards_.cuts(cut(bucket), cut(bucket + 1));
  for (std::size_t& place : bytes)
    place *= width(array);
  in_flight_.add(bucket, group_.ranks().all_gather_shares(part(array, bucket), bytes));
  here_[bucket] = Here::coming;
}

// Prefetching stops at a bucket that is still here, since it will be dropped before its next use.
void BucketGatherer::prefetch(std::span<std::byte> array, std::span<const std::size_t> wanted) {
  for (const std::size_t next : wanted.subspan(1 + (keeps_ ? 0 : in_flight_.size()))) {
    const bool is_missing = here_[next] == Here::own_piece;
    if (is_missing ? !in_flight_.has_room() : !keeps_) return;
    if (is_missing) start(array, next);
  }
}

void BucketGatherer::drop(std::span<std::byte> array, std::size_t bucket) {
  if (keeps_) return;
  here_[bucket] = Here::own_piece;
  free_others(array, cut(bucket), cut(bucket + 1));
}

void BucketGatherer::invalidate(std::size_t begin, std::size_t end) {
  for (std::size_t bucket = 0; bucket < here_.size(); ++bucket)
    if (cut(bucket) < end && begin < cut(bucket + 1)) here_[bucket] = Here::own_piece;
}

void BucketGatherer::free_others(std::span<std::byte> array, std::size_t begin,
                                 std::size_t end) const {
  const std::size_t bytes = width(array);
  const auto clear_until = [&](std::size_t place) {
    if (begin < place) clear_pages(array.subspan(begin * bytes, (place - begin) * bytes));
  };
  for (const Shards::Piece& piece : pieces_) {
    clear_until(std::min(piece.begin, end));
    begin = std::max(begin, piece.begin + piece.elements);
  }
  clear_until(end);
}

}  // namespace teson::train

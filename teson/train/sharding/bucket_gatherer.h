#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <span>
#include <vector>

#include "teson/comm/communicator.h"
#include "teson/train/group.h"
#include "teson/train/pass.h"
#include "teson/train/sharding/table_rows.h"
#include "teson/train/state/shards.h"

namespace teson::train {

/// Collectives on buckets that are in flight, oldest first. The group and the shards outlive this.
class BucketTransfers {
 public:
  /// `prefetch`: see StoreParts.
  BucketTransfers(const Group& group, const Shards& shards, std::optional<std::int64_t> prefetch);
  ~BucketTransfers() { abort(); }
  BucketTransfers(const BucketTransfers&) = delete;
  BucketTransfers& operator=(const BucketTransfers&) = delete;

  bool empty() const { return transfers_.empty(); }
  std::size_t size() const { return transfers_.size(); }
  bool overlaps() const { return window_ > 0; }
  /// Whether another may start beside the compute: those in flight do not exceed `prefetch`.
  bool has_room() const;
  bool is_oldest_done() const { return transfers_.front().work.done(); }

  void add(std::size_t bucket, comm::Work work);
  /// Waits for the oldest, and returns its bucket.
  Result<std::size_t> finish_oldest();
  /// If any is in flight, aborts the group and waits until their memory is no longer used.
  void abort();

 private:
  struct Transfer {
    std::size_t bucket;
    comm::Work work;
  };
  std::int64_t elements(std::size_t bucket) const {
    return shards_.buckets()[bucket + 1] - shards_.buckets()[bucket];
  }

  const Group& group_;
  const Shards& shards_;
  std::int64_t window_ = 0;
  std::deque<Transfer> transfers_;
};

/// All-gathers the buckets of a sharded array in host memory in place, with prefetch. `array` is
/// always the whole one, of any dtype. The group and the shards outlive this.
class BucketGatherer {
 public:
  /// `keeps`: a bucket stays until invalidate(), whatever is dropped.
  BucketGatherer(const Group& group, const Shards& shards, bool keeps,
                 std::optional<std::int64_t> prefetch);

  /// See PassBuckets::gather. Returns the rows that all ranks look up, if it has exchanged them.
  Result<std::optional<TableRows>> gather(std::span<std::byte> array,
                                          std::span<const std::size_t> wanted,
                                          const std::optional<Lookup>& lookup);
  void drop(std::span<std::byte> array, std::size_t bucket);
  /// The buckets that overlap elements [begin, end) must be gathered again.
  void invalidate(std::size_t begin, std::size_t end);
  /// Frees the other ranks' parts of elements [begin, end).
  void free_others(std::span<std::byte> array, std::size_t begin, std::size_t end) const;
  void abort() { in_flight_.abort(); }

 private:
  enum class Here : std::uint8_t { own_piece, coming, all };

  std::size_t cut(std::size_t bucket) const {
    return static_cast<std::size_t>(shards_.buckets()[bucket]);
  }
  std::size_t width(std::span<const std::byte> array) const {
    return array.size() / cut(here_.size());
  }
  std::span<std::byte> part(std::span<std::byte> array, std::size_t bucket) const {
    return array.subspan(cut(bucket) * width(array),
                         (cut(bucket + 1) - cut(bucket)) * width(array));
  }
  void start(std::span<std::byte> array, std::size_t bucket);
  void prefetch(std::span<std::byte> array, std::span<const std::size_t> wanted);

  const Group& group_;
  const Shards& shards_;
  bool keeps_;
  std::vector<Shards::Piece> pieces_;
  std::vector<Here> here_;
  BucketTransfers in_flight_;
};

}  // namespace teson::train

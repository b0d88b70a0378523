#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <span>
#include <utility>
#include <vector>

#include "teson/base/check.h"
#include "teson/base/error.h"
#include "teson/plan/buckets.h"
#include "teson/plan/sharding.h"

namespace teson::plan {

/// When a device starts and awaits the collectives of one pass. All-gathers start ahead of their
/// use and reduce-scatters are awaited late, so both overlap with compute (Zhang et al., 2024,
/// SimpleFSDP). Each kind is awaited in the order in which it was started.
///
/// The compiler follows it once for a graph, and an eager pass at run time. A `Slot` is a transient
/// bucket's memory; the default one stands for the bucket's place in a whole array.
template <typename Slot>
class BucketSchedule {
 public:
  using Allocate = std::function<Slot(std::size_t bucket, bool is_gradient)>;
  using Issue = std::function<Result<void>(BucketStep step, std::size_t bucket, const Slot& slot)>;

  /// `sharding` outlives this.
  BucketSchedule(const Sharding& sharding, Allocate allocate, Issue issue)
      : sharding_(sharding),
        allocate_(std::move(allocate)),
        issue_(std::move(issue)),
        window_(prefetch_window(sharding.cuts, sharding.prefetch)),
        weights_(sharding.buckets()),
        gradients_(sharding.buckets()) {}

  /// Waits for the first of these buckets, and prefetches those that follow.
  Result<void> gather(std::span<const std::size_t> wanted) {
    if (gathering_.empty()) TESON_TRY_VOID(start_gather(wanted.front()));
    TESON_CHECK(gathering_.front().bucket == wanted.front(), wanted.front());
    weights_[wanted.front()] = gathering_.front().slot;
    TESON_TRY_VOID(await(BucketStep::wait_all_gather, gathering_));
    while (1 + gathering_.size() < wanted.size() && elements(gathering_) < window_)
      TESON_TRY_VOID(start_gather(wanted[1 + gathering_.size()]));
    return {};
  }
  const Slot& weights(std::size_t bucket) const { return weights_[bucket]; }
  Result<void> drop(std::size_t bucket) {
    return issue_(BucketStep::reshard, bucket, std::exchange(weights_[bucket], {}));
  }

  /// Precedes the first write to the bucket's gradient.
  Result<Slot> open_gradient(std::size_t bucket) {
    if (!sharding_.transient_gradients) return Slot();
    while (scattering_.size() > 1 && exceeds_window(elements(scattering_), window_))
      TESON_TRY_VOID(await(BucketStep::wait_reduce_scatter, scattering_));
    gradients_[bucket] = allocate_(bucket, /*is_gradient=*/true);
    TESON_TRY_VOID(issue_(BucketStep::zero_gradient, bucket, gradients_[bucket]));
    return gradients_[bucket];
  }
  Result<void> scatter(std::size_t bucket) {
    scattering_.push_back({bucket, std::exchange(gradients_[bucket], {})});
    TESON_TRY_VOID(issue_(BucketStep::reduce_scatter, bucket, scattering_.back().slot));
    return window_ == 0 ? finish() : Result<void>();
  }
  /// Waits for all reduce-scatters.
  Result<void> finish() {
    while (!scattering_.empty())
      TESON_TRY_VOID(await(BucketStep::wait_reduce_scatter, scattering_));
    return {};
  }

 private:
  struct Transfer {
    std::size_t bucket;
    Slot slot;
  };

  Result<void> start_gather(std::size_t bucket) {
    gathering_.push_back(
        {bucket, sharding_.transient_weights ? allocate_(bucket, /*is_gradient=*/false) : Slot()});
    return issue_(BucketStep::all_gather, bucket, gathering_.back().slot);
  }
  Result<void> await(BucketStep step, std::deque<Transfer>& in_flight) {
    const Transfer oldest = std::move(in_flight.front());
    in_flight.pop_front();
    return issue_(step, oldest.bucket, oldest.slot);
  }
  std::int64_t elements(const std::deque<Transfer>& transfers) const {
    std::int64_t sum = 0;
    for (const Transfer& transfer : transfers)
      sum += sharding_.elements(transfer.bucket);
    return sum;
  }

  const Sharding& sharding_;
  Allocate allocate_;
  Issue issue_;
  std::int64_t window_;
  std::vector<Slot> weights_, gradients_;  // by bucket
  std::deque<Transfer> gathering_, scattering_;
};

}  // namespace teson::plan

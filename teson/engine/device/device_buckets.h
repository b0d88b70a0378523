#pragma once

#include <cstddef>
#include <optional>
#include <span>

#include <ATen/core/Tensor.h>

#include "teson/plan/bucket_schedule.h"
#include "teson/train/pass.h"

namespace teson::engine {

/// The memory of one pass's transient buckets on a device: the slots that a graph has planned, or
/// tensors that it allocates for a pass that asks on demand. Its arguments outlive it. Errors of
/// libtorch are thrown.
class DeviceBuckets final : public train::PassBuckets {
 public:
  /// Carries out a step. The slot is undefined if the bucket lies in a whole array.
  using Issue = plan::BucketSchedule<at::Tensor>::Issue;
  DeviceBuckets(const train::Model& model, c10::Device device, const plan::Sharding& sharding,
                Issue issue);
  DeviceBuckets(const DeviceBuckets&) = delete;
  DeviceBuckets& operator=(const DeviceBuckets&) = delete;

  Result<void> gather(std::span<const std::size_t> buckets,
                      const std::optional<train::Lookup>&) override;
  const void* transient_weights(std::size_t bucket) const override;
  void drop(std::size_t bucket) override { (void)schedule_.drop(bucket); }
  Result<float*> open_gradient(std::size_t bucket) override;
  Result<void> scatter(std::size_t bucket) override;
  /// Makes the current stream wait for all reduce-scatters that scatter() has started.
  Result<void> finish() { return schedule_.finish(); }

  Result<void> issue(plan::BucketStep step, std::size_t bucket, void* slot, bool is_bf16) override;

 private:
  at::ScalarType dtype_of(std::size_t bucket, bool is_gradient) const;
  at::Tensor allocate(std::size_t bucket, bool is_gradient) const;

  const train::Model& model_;
  c10::Device device_;
  const plan::Sharding& sharding_;
  Issue issue_;
  plan::BucketSchedule<at::Tensor> schedule_;
};

}  // namespace teson::engine

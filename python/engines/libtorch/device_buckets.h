#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <span>

#include "python/engines/python_module.h"
#include "teson/engine/device/device_pass.h"
#include "teson/graph/collectives.h"

namespace teson::python {

/// The buckets of one eager pass on a device. It does at run time what graph::insert_collectives
/// plans for a graph: it allocates transient buckets, prefetches, and bounds what is in flight.
/// Its arguments outlive it. Errors of libtorch are thrown.
class DeviceBuckets final : public train::PassBuckets {
 public:
  DeviceBuckets(const PythonModule& module, c10::Device device, const graph::Sharding& sharding,
                const engine::DevicePass::OnCollective& on_collective);

  Result<void> gather(std::span<const std::size_t> buckets,
                      const std::optional<train::Lookup>&) override;
  void drop(std::size_t bucket) override { gathered_.erase(bucket); }
  /// TesonBuckets::open_gradient. The bucket is scattered next.
  Result<float*> open_gradient(std::size_t bucket);
  Result<void> scatter(std::size_t bucket) override;
  /// Makes the current stream wait for all reduce-scatters.
  Result<void> finish();

 private:
  using Kind = graph::Collective::Kind;
  struct Slot {
    std::size_t bucket = 0;
    at::Tensor memory;  ///< undefined if the bucket lies in a whole array
  };

  Result<void> start_gather(std::size_t bucket);
  Result<Slot> await(Kind kind, std::deque<Slot>& in_flight);
  Result<void> carry_out(Kind kind, const Slot& slot) const;
  at::Tensor allocate(std::size_t bucket, at::ScalarType dtype) const;
  std::int64_t elements(std::size_t bucket) const {
    return sharding_.cuts[bucket + 1] - sharding_.cuts[bucket];
  }
  std::int64_t elements(const std::deque<Slot>& slots) const;

  const PythonModule& module_;
  c10::Device device_;
  const graph::Sharding& sharding_;
  const engine::DevicePass::OnCollective& on_collective_;
  std::int64_t window_;
  std::deque<Slot> gathering_, scattering_;
  std::map<std::size_t, at::Tensor> gathered_;
  at::Tensor gradient_;
};

/// The dtype of a module's frozen weights.
inline at::ScalarType frozen_type_of(const PythonModule& module) {
  return module.frozen_width() == sizeof(float) ? at::kFloat : at::kBFloat16;
}

/// Points the storages of the entries in elements [begin, end) at `memory`, which holds those
/// elements. Views and saved tensors follow.
void point_storages(const PythonModule& module, std::int64_t begin, std::int64_t end,
                    const void* memory, c10::Device device);

}  // namespace teson::python

#include "python/engines/libtorch/device_buckets.h"

#include <algorithm>
#include <utility>

#include <ATen/ops/empty.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include "teson/base/check.h"
#include "teson/graph/memory_plan.h"
#include "teson/plan/buckets.h"

namespace teson::python {
namespace {

// Python's dispatch modes and autocast are for the model's operators, not for ours.
struct BelowPython {
  c10::impl::ExcludeDispatchKeyGuard guard{c10::python_ks | c10::autocast_dispatch_keyset};
};

}  // namespace

DeviceBuckets::DeviceBuckets(const PythonModule& module, c10::Device device,
                             const graph::Sharding& sharding,
                             const engine::DevicePass::OnCollective& on_collective)
    : module_(module),
      device_(device),
      sharding_(sharding),
      on_collective_(on_collective),
      window_(plan::prefetch_window(sharding.cuts, sharding.prefetch)) {}

Result<void> DeviceBuckets::gather(std::span<const std::size_t> buckets,
                                   const std::optional<train::Lookup>&) {
  const BelowPython below;
  const std::size_t bucket = buckets.front();
  if (gathering_.empty()) TESON_TRY_VOID(start_gather(bucket));
  TESON_TRY(const Slot slot, await(Kind::wait_all_gather, gathering_));
  TESON_CHECK(slot.bucket == bucket, slot.bucket, bucket);
  if (slot.memory.defined()) {
    gathered_[bucket] = slot.memory;
    point_storages(module_, sharding_.cuts[bucket], sharding_.cuts[bucket + 1],
                   slot.memory.const_data_ptr(), device_);
  }
  while (1 + gathering_.size() < buckets.size() && elements(gathering_) < window_)
    TESON_TRY_VOID(start_gather(buckets[1 + gathering_.size()]));
  return {};
}

Result<float*> DeviceBuckets::open_gradient(std::size_t bucket) {
  const BelowPython below;
  while (scattering_.size() > 1 && plan::exceeds_window(elements(scattering_), window_))
    TESON_TRY_VOID(await(Kind::wait_reduce_scatter, scattering_));
  gradient_ = allocate(bucket, at::kFloat).zero_();
  return gradient_.mutable_data_ptr<float>();
}

Result<void> DeviceBuckets::scatter(std::size_t bucket) {
  const BelowPython below;
  scattering_.push_back({bucket, std::exchange(gradient_, {})});
  TESON_TRY_VOID(carry_out(Kind::reduce_scatter, scattering_.back()));
  return window_ == 0 ? finish() : Result<void>();
}

Result<void> DeviceBuckets::finish() {
  while (!scattering_.empty())
    TESON_TRY_VOID(await(Kind::wait_reduce_scatter, scattering_));
  return {};
}

Result<void> DeviceBuckets::start_gather(std::size_t bucket) {
  const bool is_frozen = sharding_.cuts[bucket] >= module_.layout().elements;
  const at::ScalarType dtype = is_frozen ? frozen_type_of(module_) : at::kFloat;
  gathering_.push_back(
      {bucket, sharding_.transient_weights ? allocate(bucket, dtype) : at::Tensor()});
  return carry_out(Kind::all_gather, gathering_.back());
}

Result<DeviceBuckets::Slot> DeviceBuckets::await(Kind kind, std::deque<Slot>& in_flight) {
  Slot oldest = std::move(in_flight.front());
  in_flight.pop_front();
  TESON_TRY_VOID(carry_out(kind, oldest));
  return oldest;
}

Result<void> DeviceBuckets::carry_out(Kind kind, const Slot& slot) const {
  return on_collective_({.kind = kind,
                         .bucket = slot.bucket,
                         .begin = sharding_.cuts[slot.bucket],
                         .end = sharding_.cuts[slot.bucket + 1]},
                        slot.memory);
}

// A parameter is aligned as it would be in its whole array, since cuBLAS chooses kernels by
// alignment.
at::Tensor DeviceBuckets::allocate(std::size_t bucket, at::ScalarType dtype) const {
  const std::int64_t begin = sharding_.cuts[bucket], trained = module_.layout().elements;
  const auto width = static_cast<std::int64_t>(c10::elementSize(dtype));
  const std::int64_t padding =
      (begin < trained ? begin : begin - trained) % (graph::gpu_alignment / width);
  return at::empty({padding + elements(bucket)}, at::TensorOptions(device_).dtype(dtype))
      .slice(0, padding);
}

std::int64_t DeviceBuckets::elements(const std::deque<Slot>& slots) const {
  std::int64_t sum = 0;
  for (const Slot& slot : slots)
    sum += elements(slot.bucket);
  return sum;
}

void point_storages(const PythonModule& module, std::int64_t begin, std::int64_t end,
                    const void* memory, c10::Device device) {
  const std::vector<std::int64_t>& offsets = module.offsets();
  const std::size_t width =
      begin < module.layout().elements ? sizeof(float) : module.frozen_width();
  // NOLINTNEXTLINE(*-const-cast): libtorch has no storages that are read-only
  auto* const bytes = static_cast<std::byte*>(const_cast<void*>(memory));
  auto i = static_cast<std::size_t>(std::ranges::lower_bound(offsets, begin) - offsets.begin());
  for (; i < offsets.size() && offsets[i] < end; ++i) {
    static_cast<c10::StorageImpl*>(module.storages()[i])
        ->set_data_ptr_noswap(
            {bytes + static_cast<std::size_t>(offsets[i] - begin) * width, device});
  }
}

}  // namespace teson::python

#include "teson/engine/device/device_buckets.h"

#include <functional>
#include <utility>

#include <ATen/ops/empty.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include "teson/engine/device/device_arrays.h"
#include "teson/engine/flat_parameters.h"
#include "teson/graph/memory_plan.h"

namespace teson::engine {
namespace {

// Python's dispatch modes and autocast are for the model's operators, not for ours.
struct BelowPython {
  c10::impl::ExcludeDispatchKeyGuard guard{c10::python_ks | c10::autocast_dispatch_keyset};
};

}  // namespace

DeviceBuckets::DeviceBuckets(const train::Model& model, c10::Device device,
                             const plan::Sharding& sharding, Issue issue)
    : model_(model),
      device_(device),
      sharding_(sharding),
      issue_(std::move(issue)),
      schedule_(sharding, std::bind_front(&DeviceBuckets::allocate, this), issue_) {}

Result<void> DeviceBuckets::gather(std::span<const std::size_t> buckets,
                                   const std::optional<train::Lookup>&) {
  const BelowPython below;
  return schedule_.gather(buckets);
}

const void* DeviceBuckets::transient_weights(std::size_t bucket) const {
  const at::Tensor& slot = schedule_.weights(bucket);
  return slot.defined() ? slot.const_data_ptr() : nullptr;
}

Result<float*> DeviceBuckets::open_gradient(std::size_t bucket) {
  const BelowPython below;
  TESON_TRY(const at::Tensor slot, schedule_.open_gradient(bucket));
  return slot.zero_().mutable_data_ptr<float>();
}

Result<void> DeviceBuckets::scatter(std::size_t bucket) {
  const BelowPython below;
  return schedule_.scatter(bucket);
}

Result<void> DeviceBuckets::issue(plan::BucketStep step, std::size_t bucket, void* slot,
                                  bool is_bf16) {
  if (slot == nullptr) return issue_(step, bucket, {});
  const at::ScalarType dtype = is_bf16 ? at::kBFloat16 : at::kFloat;
  return issue_(step, bucket, tensor_at(device_, slot, {sharding_.elements(bucket)}, dtype));
}

at::ScalarType DeviceBuckets::dtype_of(std::size_t bucket, bool is_gradient) const {
  if (is_gradient) return at::kFloat;
  const bool is_frozen = sharding_.cuts[bucket] >= model_.layout().elements;
  return scalar_type(is_frozen ? model_.dtypes().frozen : model_.dtypes().trained);
}

// A parameter is aligned as it would be in its whole array, since cuBLAS chooses kernels by
// alignment.
at::Tensor DeviceBuckets::allocate(std::size_t bucket, bool is_gradient) const {
  const at::ScalarType dtype = dtype_of(bucket, is_gradient);
  const std::int64_t begin = sharding_.cuts[bucket], trained = model_.layout().elements;
  const auto width = static_cast<std::int64_t>(c10::elementSize(dtype));
  const std::int64_t padding =
      (begin < trained ? begin : begin - trained) % (graph::gpu_alignment / width);
  return at::empty({padding + sharding_.elements(bucket)}, at::device(device_).dtype(dtype))
      .slice(0, padding);
}

}  // namespace teson::engine

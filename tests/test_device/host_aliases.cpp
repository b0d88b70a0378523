#include "tests/test_device/host_aliases.h"

#include <cstring>
#include <utility>

#include <ATen/EmptyTensor.h>
#include <c10/core/CPUAllocator.h>

#include "tests/test_device/allocator.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

// A strided tensor with more rows counts as one range, gaps included.
constexpr std::int64_t tracked_rows_max = 64;

void copy_geometry(const at::Tensor& from, const at::Tensor& to) {
  to.unsafeGetTensorImpl()->set_sizes_and_strides(from.sizes(), from.strides(),
                                                  from.storage_offset());
}

at::Tensor tensor_over(c10::Storage storage, c10::DispatchKey key, const at::Tensor& like) {
  at::Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(key), like.dtype());
  copy_geometry(like, tensor);
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

}  // namespace

at::Tensor HostAliases::to_host(const at::Tensor& tensor, bool is_written) {
  queue_accesses(tensor, is_written);
  for (const auto& [host, device] : tensors_)
    if (device.is_same(tensor)) return host;
  tensors_.push_back(
      {tensor_over(to_host(tensor.storage()), c10::DispatchKey::CPU, tensor), tensor});
  return tensors_.back().host;
}

c10::Storage HostAliases::to_host(const c10::Storage& storage) {
  for (const auto& [host, device] : storages_)
    if (device.is_alias_of(storage)) return host;
  c10::Storage host({}, storage.nbytes(), c10::DataPtr(backing_memory(storage.data()), c10::kCPU),
                    c10::GetCPUAllocator(), storage.resizable());
  storages_.push_back({host, storage});
  return host;
}

void HostAliases::apply_resizes() {
  for (const auto& [host, device] : storages_) {
    if (host.nbytes() <= device.nbytes()) continue;
    c10::DataPtr grown = device_allocator().allocate(host.nbytes());
    upload(host, grown.get(), touches_data_ ? host.nbytes() : device.nbytes());
    device.set_data_ptr_noswap(std::move(grown));
    device.set_nbytes(host.nbytes());
  }
  for (const auto& [host, device] : tensors_) {
    c10::Storage storage = to_device(host.storage());
    if (!storage.is_alias_of(device.storage()))
      device.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
    if (host.sizes() != device.sizes() || host.strides() != device.strides() ||
        host.storage_offset() != device.storage_offset()) {
      copy_geometry(host, device);
      queue_accesses(device, true);
    }
  }
}

at::Tensor HostAliases::to_device(const at::Tensor& tensor) {
  for (const auto& [host, device] : tensors_)
    if (host.is_same(tensor)) return device;
  return tensor_over(to_device(tensor.storage()), c10::DispatchKey::PrivateUse1, tensor);
}

c10::Storage HostAliases::to_device(const c10::Storage& storage) {
  for (const auto& [host, device] : storages_)
    if (host.is_alias_of(storage)) return device;
  c10::Storage device({}, storage.nbytes(), &device_allocator(), /*resizable=*/true);
  if (touches_data_) upload(storage, device.mutable_data(), storage.nbytes());
  storages_.push_back({storage, device});
  return device;
}

void HostAliases::upload(const c10::Storage& from, void* to, std::size_t bytes) const {
  if (bytes == 0) return;
  queue_access(current_stream(), {to, bytes, true, operation_});
  std::memcpy(backing_memory(to), from.data(), bytes);
}

void HostAliases::queue_accesses(const at::Tensor& tensor, bool is_write) const {
  if (!touches_data_ || tensor.numel() == 0) return;
  const bool by_row = !tensor.is_non_overlapping_and_dense() && tensor.size(0) <= tracked_rows_max;
  const std::size_t first = by_row ? 1 : 0;
  const std::size_t bytes = at::detail::computeStorageNbytes(
      tensor.sizes().slice(first), tensor.strides().slice(first), tensor.itemsize());
  const auto* data = static_cast<const std::byte*>(tensor.const_data_ptr());
  const std::size_t stride_bytes = by_row ? tensor.stride(0) * tensor.itemsize() : 0;
  for (std::int64_t row = 0; row < (by_row ? tensor.size(0) : 1); ++row)
    queue_access(current_stream(), {data + row * stride_bytes, bytes, is_write, operation_});
}

}  // namespace teson::test_device

#pragma once

#include <vector>

#include <ATen/core/Tensor.h>

namespace teson::test_device {

/// Translates between device tensors and CPU tensors over their backing memory for one operator
/// call, and queues the accesses on the current stream. Aliasing is preserved in both directions.
class HostAliases {
 public:
  /// `touches_data` is false for operators that only allocate or change metadata.
  HostAliases(const char* operation, bool touches_data)
      : operation_(operation), touches_data_(touches_data) {}

  at::Tensor to_host(const at::Tensor& tensor, bool is_written);
  c10::Storage to_host(const c10::Storage& storage);

  /// Applies the kernel's `resize_` and `set_` calls to the device tensors.
  void apply_resizes();

  /// A result that aliases no argument is copied into new device memory.
  at::Tensor to_device(const at::Tensor& tensor);

 private:
  template <typename T>
  struct Alias {
    T host, device;
  };

  c10::Storage to_device(const c10::Storage& storage);
  void upload(const c10::Storage& from, void* to, std::size_t bytes) const;
  void queue_accesses(const at::Tensor& tensor, bool is_write) const;

  const char* operation_;
  bool touches_data_;
  std::vector<Alias<c10::Storage>> storages_;
  std::vector<Alias<at::Tensor>> tensors_;
};

}  // namespace teson::test_device

#include "tests/test_device/test_device.h"

#include <mutex>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>

#include "tests/test_device/allocator.h"
#include "tests/test_device/operators.h"
#include "tests/test_device/pinned_allocator.h"
#include "tests/test_device/scopes.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex index) const override {
    return index == counters().device_index;
  }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  c10::DeviceIndex getCurrentDevice() const override { return current_device().index(); }
  c10::Device getDeviceFromPtr(void* address) const override {
    return device_of(address, 0, "from_blob");
  }
  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator(); }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override {
    return at::detail::getDefaultCPUGenerator();
  }
  at::Generator getNewGenerator(c10::DeviceIndex) const override {
    return at::detail::createCPUGenerator();
  }
};

void register_backend() {
  c10::register_privateuse1_backend("test");
  static auto* const hooks = new Hooks;
  at::RegisterPrivateUse1HooksInterface(hooks);
  c10::SetAllocator(c10::kPrivateUse1, &device_allocator());
  register_streams();
  register_operators();
  watch_scopes();
  at::globalContext().lazyInitDevice(c10::kPrivateUse1);
}

}  // namespace
}  // namespace teson::test_device

void teson_open_device() {
  static std::once_flag once;
  std::call_once(once, teson::test_device::register_backend);
}

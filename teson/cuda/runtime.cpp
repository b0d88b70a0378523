#include "teson/cuda/runtime.h"

#include <array>
#include <cstdlib>

#include <dlfcn.h>
#include <fmt/format.h>

namespace teson::cuda {

const char* device_plugin() {
  const char* const plugin = std::getenv("TESON_DEVICE_PLUGIN");
  return plugin != nullptr && *plugin != '\0' ? plugin : nullptr;
}

// The empty name stands for the global symbols, which torch itself would bind to first. Python
// keeps the rest of libtorch's dependencies out of those.
SharedLibrary torch_library(const char* symbol) {
  if (device_plugin() != nullptr) return {{device_plugin()}, symbol};
  return {{"", "libtorch.so"}, symbol};
}

Result<Runtime> Runtime::load() {
  Runtime api;
  if (device_plugin() != nullptr) {
    void* const plugin = ::dlopen(device_plugin(), RTLD_NOW | RTLD_GLOBAL);
    void* const open = plugin == nullptr ? nullptr : ::dlsym(plugin, "teson_open_device");
    if (open == nullptr)
      return fail(ErrorKind::invalid, fmt::format("TESON_DEVICE_PLUGIN: {}", ::dlerror()));
    reinterpret_cast<void (*)()>(open)();
  }
  api.is_hip = torch_library("hipSetDevice").found_all().has_value();
  const std::string prefix = api.is_hip ? "hip" : "cuda";
  SharedLibrary library = torch_library((prefix + "SetDevice").c_str());
  if (!library.found_all()) return fail(ErrorKind::invalid, "torch is built for CPUs only");
  library.find(api.get_error_string, prefix + "GetErrorString");
  library.find(api.get_last_error, prefix + "GetLastError");
  library.find(api.get_device_count, prefix + "GetDeviceCount");
  library.find(api.set_device, prefix + "SetDevice");
  library.find(api.device_get_attribute, prefix + "DeviceGetAttribute");
  library.find(api.device_get_bus_id, prefix + "DeviceGetPCIBusId");
  library.find(api.memset_async, prefix + "MemsetAsync");
  library.find(api.memcpy_async, prefix + "MemcpyAsync");
  library.find(api.memcpy_2d_async, prefix + "Memcpy2DAsync");
  library.find(api.stream_synchronize, prefix + "StreamSynchronize");
  library.find(api.stream_wait_event, prefix + "StreamWaitEvent");
  library.find(api.event_create, prefix + "EventCreateWithFlags");
  library.find(api.event_destroy, prefix + "EventDestroy");
  library.find(api.event_record, prefix + "EventRecord");
  library.find(api.event_query, prefix + "EventQuery");
  library.find(api.event_elapsed_time, prefix + "EventElapsedTime");
  TESON_TRY_VOID(library.found_all());
  library.find(api.range_push, "nvtxRangePushA");
  library.find(api.range_pop, "nvtxRangePop");
  return api;
}

void Runtime::check(int status) const {
  if (status == 0) return;
  get_last_error();  // Otherwise, torch would blame its next kernel.
  throw DeviceError(fmt::format("{} error: {}", is_hip ? "HIP" : "CUDA", get_error_string(status)));
}

std::pair<int, int> Runtime::capability() const {
  constexpr int capability_major = 75, capability_minor = 76;  // cudaDeviceAttr
  std::pair<int, int> found;
  call(device_get_attribute, &found.first, capability_major, device);
  call(device_get_attribute, &found.second, capability_minor, device);
  return found;
}

std::string Runtime::bus_id(int number) const {
  std::array<char, 64> id{};
  if (device_get_bus_id(id.data(), id.size() - 1, number) == 0) return id.data();
  get_last_error();
  return std::to_string(number);
}

}  // namespace teson::cuda

#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <c10/core/Device.h>

#include "teson/base/error.h"

namespace teson::graph::gpu {

/// The text of arithmetic.h and prelude.cu, which precedes every source.
extern const std::string_view kernel_prelude;

struct CompiledKernels {
  std::string binary, log;
};

/// Compiles without a GPU, for an architecture such as "sm_90" (NVRTC) or "gfx942" (hipRTC). The
/// log reports each kernel's registers and spills. For `make check-cuda`.
Result<CompiledKernels> compile_for(const std::string& architecture, std::string_view source);

/// Kernels compiled at run time, by the NVRTC or hipRTC that came with libtorch. They stay loaded
/// until the process ends. A device plugin exports NVRTC's and the CUDA driver's functions.
class KernelModule {
 public:
  /// Fails with the compiler's first error, or names the library that is missing. All functions
  /// throw what the driver refuses.
  static Result<KernelModule> load(c10::Device device, std::string_view source);

  void* function(const std::string& name) const;
  /// Queues a kernel on the current stream. `parameters` point to its arguments.
  void launch(void* function, std::int64_t blocks, int threads,
              std::span<const void* const> parameters) const;
  /// The arguments must have exactly the types of the kernel's parameters.
  template <typename... Arguments>
  void call(void* function, std::int64_t blocks, int threads, const Arguments&... arguments) const {
    const void* const parameters[] = {static_cast<const void*>(&arguments)...};
    launch(function, blocks, threads, parameters);
  }

  c10::Device device() const { return device_; }

 private:
  struct Driver;
  explicit KernelModule(c10::Device device) : device_(device) {}

  c10::Device device_;
  std::shared_ptr<const Driver> driver_;
  void* context_ = nullptr;  // null under HIP, where the current device is enough
  void* module_ = nullptr;
};

}  // namespace teson::graph::gpu

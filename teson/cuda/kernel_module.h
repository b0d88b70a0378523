#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/cuda/runtime.h"

namespace teson::cuda {

/// The text of arithmetic.h and prelude.cu, which precedes every source.
extern const std::string_view kernel_prelude;

struct CompiledKernels {
  std::string binary, log;
};

/// Compiles without a GPU, for an architecture such as "sm_90" (NVRTC) or "gfx942" (hipRTC). The
/// log reports each kernel's registers and spills. For `make check-cuda`.
Result<CompiledKernels> compile_for(const std::string& architecture, std::string_view source);

/// The error by which the controller knows that a new run should do without fused kernels.
Error unusable(std::string_view reason);

/// Kernels compiled at run time, by the NVRTC or hipRTC that came with torch. They stay loaded
/// until the process ends.
class KernelModule {
 public:
  /// Fails with the compiler's first error, or names the library that is missing. All functions
  /// throw what the driver refuses.
  static Result<KernelModule> load(const Runtime& gpu, std::string_view source);

  void* function(const std::string& name) const;
  /// Queues a kernel on the stream. `parameters` point to its arguments.
  void launch(Stream stream, void* function, std::int64_t blocks, int threads,
              std::span<const void* const> parameters) const;
  /// The arguments must have exactly the types of the kernel's parameters.
  template <typename... Arguments>
  void call(Stream stream, void* function, std::int64_t blocks, int threads,
            const Arguments&... arguments) const {
    const void* const parameters[] = {static_cast<const void*>(&arguments)...};
    launch(stream, function, blocks, threads, parameters);
  }

 private:
  struct Driver;
  explicit KernelModule(const Runtime& gpu) : gpu_(gpu) {}

  Runtime gpu_;
  std::shared_ptr<const Driver> driver_;
  void* module_ = nullptr;
};

}  // namespace teson::cuda

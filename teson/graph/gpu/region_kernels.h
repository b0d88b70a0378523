#pragma once

#include <map>
#include <span>
#include <string>

#include <c10/core/Device.h>

#include "teson/cuda/kernel_module.h"
#include "teson/graph/gpu/gpu_region.h"

namespace teson::graph::gpu {

/// The regions of a graph, compiled for a device. Equal regions share a kernel.
class RegionKernels {
 public:
  /// Every kernel computes some random rows on the device, and must give the bits of
  /// run_on_host. Blocks the host. The error is cuda::unusable.
  static Result<RegionKernels> load(const Graph& graph, c10::Device device);
  /// What `load` compiles.
  static std::string source(const Graph& graph);

  /// Kernel::run for a region of that graph, queued on the device's current stream.
  void launch(const Kernel& region, std::span<const void* const> arguments,
              std::span<void* const> results) const;

 private:
  RegionKernels(c10::Device device, cuda::KernelModule module);
  void launch(const GpuRegion& region, const ThreadLayout& layout,
              std::span<const void* const> arguments, std::span<void* const> results) const;
  Result<void> check(const GpuRegion& region) const;

  c10::Device device_;
  cuda::KernelModule module_;
  void* join_chunks_;
  std::map<const Kernel*, void*> functions_;
};

}  // namespace teson::graph::gpu

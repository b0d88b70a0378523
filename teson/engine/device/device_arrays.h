#pragma once

#include <memory>

#include <ATen/core/Tensor.h>

#include "teson/train/arrays.h"

namespace teson::engine {

/// The fp32 numbers at an address of a device, not copied.
at::Tensor tensor_at(c10::Device device, const float* address, at::IntArrayRef sizes);

/// Arrays on a device, worked on by libtorch's own operators: what runs on CUDA runs on ROCm. The
/// engine, which makes matrices orthogonal for Muon, outlives them. Except for Muon, they
/// compute in one fixed workspace (plan/device_buffers.h).
std::unique_ptr<train::Arrays> device_arrays(train::Engine& engine, c10::Device device);

}  // namespace teson::engine

#pragma once

#include <c10/core/Device.h>

#include "teson/cuda/gpu.h"

namespace teson::engine {

/// The GPU of take_device, with its cuda::TorchCalls filled from libtorch.
cuda::Gpu gpu_of(c10::Device device);

}  // namespace teson::engine

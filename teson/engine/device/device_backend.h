#pragma once

#include <memory>
#include <optional>
#include <string>

#include <c10/core/Device.h>

#include "teson/train/backend.h"
#include "teson/train/gpu/array_kernels.h"

namespace teson::engine {

/// A GPU: DeviceArrays, the device store, and an evaluation that reads one bucket at a time.
std::unique_ptr<train::Backend> device_backend(std::string execution_class, c10::Device device,
                                               int microbatches,
                                               std::optional<train::ArrayKernels> fused);

}  // namespace teson::engine

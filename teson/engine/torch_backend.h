#pragma once

#include <cstdint>
#include <memory>

#include <c10/core/Device.h>

#include "teson/job/config.h"
#include "teson/train/backend.h"

namespace teson::engine {

/// The backend of a CPU or a GPU, with libtorch's kernels and threads. `invalid` if a GPU's fused
/// kernels are wanted and cannot be used.
Result<std::unique_ptr<train::Backend>> torch_backend(const job::Config& config,
                                                      c10::Device device);

/// train::Orthogonalize, for a matrix on `device`.
Result<void> orthogonalize(c10::Device device, float* matrix, std::int64_t rows,
                           std::int64_t columns);

}  // namespace teson::engine

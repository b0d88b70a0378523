#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/cuda/gpu.h"
#include "teson/train/arrays.h"

namespace teson::python {

/// The arrays of a script on the GPU of cuda::claim_gpu. They work beside any release of torch.
Result<std::unique_ptr<train::Arrays>> script_gpu_arrays(const cuda::TorchCalls& torch);

}  // namespace teson::python

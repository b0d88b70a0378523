#pragma once

#include <string>
#include <vector>

#include <c10/core/Device.h>
#include <c10/core/Stream.h>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::engine {

/// What this machine has to compute on besides processors, a line each: libtorch's build, the
/// kernel's driver, and each GPU ("GPU 0: NVIDIA H100 80GB HBM3, 79.6 GiB") or "no GPU".
std::vector<std::string> describe_devices();

/// Where this process is to compute. train.device = "cuda" takes the GPU of cuda::claim_gpu, and
/// is `invalid` if there is none. On a GPU, libtorch from then on uses no TF32, takes kernels that
/// always give the same bits, and refuses an operator that has none by its name.
Result<c10::Device> take_device(const job::TrainSection& settings);

/// What the bits of a GPU's results depend on: its model, its driver branch and libtorch's build.
std::string device_class(c10::Device device);

c10::Stream current_stream(c10::Device device);

}  // namespace teson::engine

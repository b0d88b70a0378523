#pragma once

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include <c10/core/Device.h>
#include <c10/core/Stream.h>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::engine {

/// What this machine has to compute on besides processors, a line each: libtorch's build, the
/// kernel's driver, and each GPU ("GPU 0: NVIDIA H100 80GB HBM3, 79.6 GiB") or "no GPU".
std::vector<std::string> describe_devices();

/// Where this process is to compute. train.device = "cuda" takes the GPU that the fewest processes
/// of this machine's runs have, and keeps it until the process ends. `invalid` if there is no GPU.
///
/// Ties go to the worker's rank (TESON_WORKER_RANK), so equal local ranks get equal GPUs.
/// TESON_DEVICE_PLUGIN names a library whose `teson_open_device()` registers a PrivateUse1 backend
/// to take the place of GPUs.
Result<c10::Device> claim_device(const job::TrainSection& settings);
/// The same. On a GPU, libtorch from then on uses no TF32, takes kernels that always give the same
/// bits, and refuses an operator that has none by its name.
Result<c10::Device> take_device(const job::TrainSection& settings);

/// Of `count` things that processes share, the number of the one that the fewest have. This process
/// has it until it ends, however it ends. `kind` tells different things apart. `name_of`: what
/// other processes know one by, if not by its number.
int take_least_used(std::string_view kind, int count,
                    const std::function<std::string(int)>& name_of = {});

/// How many workers of this machine's runs have claimed the GPU; at least 1.
int workers_on(c10::Device device);

/// What the bits of a GPU's results depend on: its model, its driver branch and libtorch's build.
std::string device_class(c10::Device device);

/// Is equal in two processes if they have the same physical GPU.
std::string device_identity(c10::Device device);

c10::Stream current_stream(c10::Device device);

}  // namespace teson::engine

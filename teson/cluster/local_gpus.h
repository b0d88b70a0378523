#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::cluster {

bool has_gpu_driver();

/// What `teson-worker devices` prints on this machine.
Result<std::string> list_local_gpus();

/// The number of GPUs in such a list.
int count_gpus(const std::string& devices);

/// The bytes for each of a node's `workers`. It is unset if the list has no GPU, or one without a
/// size.
std::optional<double> gpu_bytes_per_worker(std::string_view devices, int workers);

}  // namespace teson::cluster

#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::hosts {

bool has_gpu_driver();

/// If this host's GPUs are AMD's, and their device files are closed to this process: which group
/// the process lacks, and how to get it. torch would only count no GPU.
std::optional<std::string> locked_amd_gpus();

/// The file that checks or lists GPUs with a script's own torch.
std::string gpu_check_script();

/// What `teson-worker devices` prints. If that finds no GPU or cannot run, as beside another
/// release of torch, then the torch of `python` is asked, unless `python` is empty.
Result<std::string> describe_gpus(const std::string& python);

/// What `teson-worker devices` prints of this node; empty if that cannot be had.
std::string list_gpus();
/// In a run's first pod, the controller's container has no GPUs, but checks the job against their
/// memory. So the agent leaves it that list, and list_gpus waits for it. Elsewhere it does nothing.
void publish_gpus();

/// The number of GPUs in what `teson-worker devices` prints.
int count_gpus(const std::string& devices);

/// The bytes for each of a node's `workers`. It is unset if the list has no GPU, or one without a
/// size.
std::optional<double> gpu_bytes_per_worker(std::string_view devices, int workers);

}  // namespace teson::hosts

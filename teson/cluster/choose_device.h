#pragma once

#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::cluster {

bool has_gpu_driver();

/// What train.device stands for before any hardware is seen. A resumed run (`before`) keeps its
/// device; a new one that `has_gpus` from its scheduler must use them. Otherwise "auto" stays.
job::DeviceKind presumed_device(const job::Config& config, const std::optional<job::Config>& before,
                                bool has_gpus);

/// Settles train.device before anything starts, and says which GPUs there are if they are taken.
/// `invalid` if one is asked for and this machine has none, which says what was found; or if
/// the rest of the configuration does not go with what was chosen.
/// `over_hosts`: the run uses several machines, whose workers look for themselves.
/// Returns this machine's GPUs as `teson-worker devices` lists them, if the run uses GPUs.
Result<std::string> choose_device(job::Config& config, bool over_hosts);

/// Settles train.engine: the graph, unless the resumed run (`before`) was eager. A C++ model.module
/// on a GPU is eager unless its configuration asks for the graph or needs it, so its engine stays
/// unset as long as train.device is "auto".
void choose_engine(job::Config& config, const std::optional<job::Config>& before);

/// The number of GPUs in what `teson-worker devices` prints.
int count_gpus(const std::string& devices);

}  // namespace teson::cluster

#pragma once

#include <vector>

#include "teson/reliability/health.h"

namespace teson::cluster {

/// Asks NVIDIA's driver what it has counted, by `nvidia-smi`; nothing where there is none. Takes a
/// few seconds, or a minute if the driver hangs, which is a finding, too.
std::vector<reliability::Finding> examine_nvidia_gpus();

}  // namespace teson::cluster

#pragma once

#include <vector>

#include "teson/base/error.h"
#include "teson/reliability/health.h"

namespace teson::cluster {

/// Asks `nvidia-smi` and `amd-smi`, where they are installed, about this host's GPUs. Fewer than
/// `expected` is a finding too. It takes seconds, or a minute if a driver hangs.
std::vector<reliability::Finding> examine_gpus(int expected);

/// The admission check: this host must have so many GPUs, and each must compute a matmul correctly
/// and have its bandwidth. It takes seconds for each GPU. `unimplemented` if `teson-worker` cannot
/// run here, as when a model brings its own torch.
Result<void> admit_gpus(int gpus);

}  // namespace teson::cluster

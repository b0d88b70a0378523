#pragma once

#include <functional>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/cuda/runtime.h"

namespace teson::cuda {

/// Takes the GPU that the fewest processes of this machine's runs have, keeps it until the process
/// ends, and makes it this thread's GPU. Later calls give the same one. `invalid` if there is none.
///
/// Ties go to the worker's rank (TESON_WORKER_RANK), so equal local ranks get equal GPUs.
Result<Runtime> claim_gpu();

/// How many workers of this machine's runs have claimed the GPU; at least 1.
int workers_on(const Runtime& gpu);

/// Of `count` things that processes share, the number of the one that the fewest have. This process
/// has it until it ends, however it ends. `kind` tells different things apart. `name_of`: what
/// other processes know one by, if not by its number.
int take_least_used(std::string_view kind, int count,
                    const std::function<std::string(int)>& name_of = {});

}  // namespace teson::cuda

#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/cuda/gpu.h"
#include "teson/train/arrays.h"

namespace teson::train {

/// Whether this process has NCCL, and may use it.
bool prefers_nccl();

/// Arrays::connect for a device. All ranks take host staging in place of NCCL if two of them
/// share a GPU, if one has no NCCL, or if TESON_HOST_STAGING=1, as in an encrypted job.
Result<std::unique_ptr<Transport>> choose_transport(const cuda::Gpu& gpu, Arrays& arrays,
                                                    comm::Communicator& peers,
                                                    const TransportOptions& options);

}  // namespace teson::train

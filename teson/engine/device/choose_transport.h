#pragma once

#include <memory>

#include <c10/core/Device.h>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/train/arrays.h"

namespace teson::engine {

/// Whether this process has NCCL, and may use it.
bool prefers_nccl();

/// train::Arrays::connect for a device. All ranks take host staging in place of NCCL if two of them
/// share a GPU, if one has no NCCL, or if TESON_HOST_STAGING=1, as in an encrypted job.
Result<std::unique_ptr<train::Transport>> choose_transport(c10::Device device,
                                                           train::Arrays& arrays,
                                                           comm::Communicator& peers,
                                                           const train::TransportOptions& options);

}  // namespace teson::engine

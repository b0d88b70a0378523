#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/cuda/gpu.h"
#include "teson/cuda/nccl_api.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// A collective: non-blocking NCCL communicators for the ranks of `peers`, each on a GPU of its
/// own. Errors are those of Arrays::connect.
///
/// One communicator carries what stays on the host, and one what leaves it on this rank's rail. In
/// a single one, NCCL would give all of a host's peers the same one or two channels.
///
/// The calling thread polls, and aborts NCCL as soon as `peers` is aborted. If that abort hangs,
/// the process exits. A call that blocks while it connects is abandoned instead, and its
/// communicator is aborted if the call ever returns.
Result<std::unique_ptr<Transport>> nccl_transport(const cuda::NcclApi& api, const cuda::Gpu& gpu,
                                                  comm::Communicator& peers,
                                                  const TransportOptions& options);

}  // namespace teson::train

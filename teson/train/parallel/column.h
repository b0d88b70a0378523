#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// The ranks that hold the same shard in all replicas of one epoch.
struct Column {
  std::unique_ptr<comm::Communicator> communicator;
  /// Null for arrays in host memory, which the communicator carries itself, and for one replica.
  std::unique_ptr<Transport> transport;

  void close() {
    transport.reset();
    communicator.reset();
  }
};

/// Returns the first error, but only once all have ended and no longer use their buffers.
inline Result<void> wait_all(std::span<const comm::Work> works) {
  Result<void> outcome;
  for (const comm::Work& work : works) {
    if (const auto ended = work.wait(); outcome) outcome = ended;
  }
  return outcome;
}

/// A collective: succeeds only if all ranks have finished their transfers without an abort. An
/// aborted NCCL kernel skips its copy but still signals its peers, who can all end up with the same
/// garbage and so with equal digests. Nothing that was received counts before this.
inline Result<void> confirm_delivery(comm::Communicator& communicator, Transport& transport) {
  TESON_TRY_VOID(transport.wait());
  return communicator.barrier().wait();
}

}  // namespace teson::train

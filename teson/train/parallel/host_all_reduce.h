#pragma once

#include <atomic>
#include <cstddef>
#include <optional>
#include <span>
#include <vector>

#include "teson/comm/communicator.h"
#include "teson/train/parallel/reduction.h"

namespace teson::train {

/// A Reduction in host memory. Its segments are tiles, which the communicator's thread sends and
/// adds, so only finish() waits for a peer. Unless that has returned, the communicator must be
/// destroyed before this is.
class HostAllReduce final : public Reduction {
 public:
  /// The elements from `late` on are never released early.
  HostAllReduce(comm::Communicator& communicator, comm::ReduceParts parts, std::size_t late);

  std::span<const std::size_t> cuts() const override { return cuts_; }
  void release() override;
  Result<void> finish() override;

 private:
  comm::Communicator& communicator_;
  std::size_t tiles_;
  std::vector<std::size_t> cuts_;
  std::atomic<std::size_t> released_ = 0;
  std::optional<comm::Work> work_;
};

}  // namespace teson::train

#pragma once

#include <memory>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/train/arrays.h"
#include "teson/train/group.h"

namespace teson::train {

/// Moves Python's tensors between the ranks of a replica while they compute. Python decides what
/// moves, and one set of transfers is under way at a time. One thread.
class ShardExchange {
 public:
  /// A collective of the group, which has several ranks. The arguments outlive it.
  static Result<std::unique_ptr<ShardExchange>> connect(const Group& group, Arrays& arrays);

  /// Each stage begins when the one before it has ended here. Those `on_device` follow the work
  /// that is queued now. The memory stays untouched until `wait` has returned.
  Result<void> start(std::vector<Exchange> on_host, const std::vector<Exchange>& on_device);
  Result<void> wait();
  bool stages_through_host() const { return device_ && !device_->is_asynchronous(); }

 private:
  std::unique_ptr<Transport> sockets_, device_;
  std::unique_ptr<SideStream> stream_;
  bool is_queued_ = false;  ///< on the stream
  Result<void> sent_;       ///< by the thread
  Thread thread_;
};

}  // namespace teson::train

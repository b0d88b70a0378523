#pragma once

#include <memory>
#include <mutex>
#include <thread>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/group.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// Moves a script's activations between the ranks that compute one microbatch together, or to the
/// ranks that have their experts. It has transports of its own, so no transfer waits for the
/// weights that a ShardExchange prefetches. One thread. After an error the process ends.
class ActivationExchange {
 public:
  /// A collective of the group, which has several ranks. The arguments outlive it.
  static Result<std::unique_ptr<ActivationExchange>> connect(const Group& group, Arrays& arrays);

  /// Returns when the transfers `on_host` have ended. Those `on_device` are queued on the compute
  /// stream, and what is computed from them may be garbage unless a later `wait` succeeds. The host
  /// may block on the device meanwhile, since a watchdog aborts the transfers after an error.
  Result<void> run(const Exchange& on_host, const Exchange& on_device);
  Result<void> wait();

 private:
  std::unique_ptr<Transport> sockets_, device_;
  bool is_queued_ = false;
  std::mutex device_mutex_;
  std::jthread watchdog_;
};

}  // namespace teson::train

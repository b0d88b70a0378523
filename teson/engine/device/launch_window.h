#pragma once

#include <cstddef>
#include <deque>
#include <functional>

#include <c10/core/Device.h>
#include <c10/core/Event.h>

#include "teson/base/error.h"

namespace teson::engine {

/// Returns the error of any transport that the device may be waiting for (train::Transport::check).
using CheckTransfers = std::function<Result<void>()>;

/// Makes the host wait for the event. Unlike Event::synchronize, it ends if a transfer fails.
Result<void> wait_for_event(const c10::Event& event, const CheckTransfers& check);

/// Keeps the host at most 256 calls ahead of the current stream. CUDA queues about 1,000 launches,
/// and then blocks in the next one, where a stalled transfer could be neither noticed nor aborted.
class LaunchWindow {
 public:
  explicit LaunchWindow(c10::Device device) : device_(device) {}

  Result<void> after_call(const CheckTransfers& check);

 private:
  c10::Device device_;
  std::size_t calls_ = 0;
  std::deque<c10::Event> marks_;
};

}  // namespace teson::engine

#pragma once

#include <functional>
#include <memory>
#include <optional>

#include "teson/base/clock.h"

namespace teson::train {

/// A thread for a library's calls that may block for ever, and that nothing can interrupt. Its
/// owner stays free to do other things, and may give up on a call. One thread owns it.
///
/// The thread starts with the first call, and lives as long as this object. NCCL 2.26 needs that:
/// it keeps unfinished work in the calling thread's local storage.
class CallThread {
 public:
  CallThread() = default;
  CallThread(CallThread&&) = default;
  /// The last call has returned, or was abandoned.
  ~CallThread();

  /// The call before has returned. Since a call may outlive its owner, it must own all that it
  /// uses. It must not throw.
  void start(std::function<int()> call);
  /// The result of the last call, or nothing if that call has not returned within `time`.
  std::optional<int> wait_for(Duration time) const;
  /// Returns at once, and leaves the thread to itself. If the last call ever returns, the thread
  /// runs `clean_up` and ends.
  void abandon(std::function<void()> clean_up);

 private:
  struct Shared;
  std::shared_ptr<Shared> shared_;  ///< null without a thread
};

}  // namespace teson::train

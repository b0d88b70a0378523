#pragma once

#include <deque>
#include <functional>
#include <mutex>
#include <utility>

#include "teson/base/clock.h"
#include "teson/base/thread.h"

namespace teson::hosts {

/// Functions that other threads hand to one thread, which runs them in order: whatever they touch
/// needs no lock. Not bounded here: what is posted is a few small reports a step and process.
class EventQueue {
 public:
  /// Threads: any.
  void post(std::function<void()> function) {
    {
      const std::lock_guard lock(mutex_);
      queue_.push_back(std::move(function));
    }
    ready_.notify_one();
  }

  /// Returns a callback for any thread, which posts `std::invoke(call..., its arguments...)`.
  auto relay(auto... call) {
    return
        [this, call...](const auto&... arguments) { post(std::bind_front(call..., arguments...)); };
  }

  /// Runs what has come, waiting for it until `deadline` at most.
  void run_until(Instant deadline) {
    std::deque<std::function<void()>> taken;
    {
      std::unique_lock lock(mutex_);
      ready_.wait_until(lock, deadline, [this] { return !queue_.empty(); });
      taken.swap(queue_);
    }
    guard_();
    for (auto& function : taken) {
      function();
      guard_();
    }
  }

  /// `guard` is called after each wait and each function, on the thread that runs them.
  void set_guard(std::function<void()> guard) { guard_ = std::move(guard); }

  /// Drops what has come.
  void clear() {
    const std::lock_guard lock(mutex_);
    queue_.clear();
  }

 private:
  std::function<void()> guard_ = [] {};
  Mutex mutex_;
  Condition ready_;
  std::deque<std::function<void()>> queue_;
};

}  // namespace teson::hosts

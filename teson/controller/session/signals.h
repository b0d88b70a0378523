#pragma once

#include <atomic>
#include <functional>
#include <thread>

namespace teson::controller {

/// Takes the signals of a run (job/run_signals.h; SIGHUP unless it is ignored) on a thread of its
/// own, so that what they cause is ordinary code. Make it before any other thread: the signals are
/// blocked from then on in this thread and in those it starts. Children get a clean mask.
class Signals {
 public:
  /// `taken` gets each signal's number, on the thread of this object.
  explicit Signals(std::function<void(int)> taken, bool takes_quit = false);
  ~Signals();
  Signals(const Signals&) = delete;
  Signals& operator=(const Signals&) = delete;

 private:
  std::atomic<bool> ending_ = false;
  std::thread thread_;
};

}  // namespace teson::controller

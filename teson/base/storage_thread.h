#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <utility>

#include "teson/base/thread.h"

namespace teson {

/// Makes file-system calls, in order, for a thread that must go on while a file server does not
/// answer. In a simulation, the caller makes them at once. Threads: any.
class StorageThread {
 public:
  /// A new child process closes the descriptors that it inherits, and closing waits for a file's
  /// pending writes. So files that are written belong in a `separate` table, which needs Linux 5.9.
  /// Tasks then see only the descriptors that tasks have opened, and no other thread may use those.
  enum class Descriptors : std::uint8_t { separate, shared };
  static constexpr Duration usual_patience = std::chrono::milliseconds(100);
  static constexpr std::size_t queued_bytes_max = 64 << 20;

  explicit StorageThread(Descriptors descriptors = Descriptors::separate);
  /// Waits for all tasks.
  ~StorageThread();
  StorageThread(const StorageThread&) = delete;
  StorageThread& operator=(const StorageThread&) = delete;

  /// `bytes`: the size of the data that the task holds.
  void post(std::function<void()> task, std::size_t bytes = 0);
  /// Whoever posts a stream of data drops it while this is true.
  bool is_full() const;
  /// Waits until all tasks are done, or the oldest is as old as `patience`, and returns whether
  /// they are done. So a stall delays the caller once, however often it calls.
  bool wait(std::optional<Duration> patience = usual_patience);
  /// Posts and waits. Without a result the task still runs later, so it must own what it uses.
  template <typename Task>
  auto call(Task task, std::optional<Duration> patience = usual_patience, std::size_t bytes = 0) {
    const auto result = std::make_shared<std::optional<decltype(task())>>();
    post([result, task = std::move(task)] { *result = task(); }, bytes);
    return wait(patience) ? std::move(*result) : std::nullopt;
  }
  /// Makes an object for tasks to use, such as a file. A task destroys it too.
  template <typename T>
  std::shared_ptr<T> make() {
    return {new T(), [this](T* object) { post([object] { delete object; }); }};
  }
  /// How long the current task has been running, or zero.
  Duration busy_time() const;

 private:
  struct Queued {
    std::function<void()> task;
    std::size_t bytes = 0;
    Instant posted{};
  };
  void run();

  mutable Mutex mutex_;
  Condition changed_;
  std::deque<Queued> queue_;  ///< the first is running
  std::size_t bytes_ = 0;
  Instant last_done_{};
  bool is_ending_ = false;
  Thread thread_;
};

}  // namespace teson

#include "teson/base/storage_thread.h"

#include <algorithm>
#include <mutex>

#include <unistd.h>

namespace teson {
namespace {

// Docker forbids unshare(2), and older C libraries lack close_range(2). ThreadSanitizer would take
// equal numbers in two tables for one descriptor.
void separate_descriptors() {
#ifndef __SANITIZE_THREAD__
  constexpr long close_range_call = 436;
  constexpr unsigned close_range_unshare = 2;
  ::syscall(close_range_call, STDERR_FILENO + 1, ~0U, close_range_unshare);
#endif
}

}  // namespace

StorageThread::StorageThread(Descriptors descriptors) {
  if (World::current() != nullptr) return;
  thread_ = Thread("teson-storage", [this] { run(); });
  if (descriptors == Descriptors::separate) post(separate_descriptors);
}

StorageThread::~StorageThread() {
  if (!thread_.joinable()) return;
  post([this] { is_ending_ = true; });
  thread_.join();
}

void StorageThread::post(std::function<void()> task, std::size_t bytes) {
  if (!thread_.joinable()) return task();
  const std::lock_guard lock(mutex_);
  queue_.push_back({std::move(task), bytes, now()});
  bytes_ += bytes;
  changed_.notify_all();
}

bool StorageThread::is_full() const {
  if (!thread_.joinable()) return false;
  const std::lock_guard lock(mutex_);
  return bytes_ >= queued_bytes_max;
}

bool StorageThread::wait(std::optional<Duration> patience) {
  if (!thread_.joinable()) return true;
  std::unique_lock lock(mutex_);
  if (queue_.empty()) return true;
  const Instant deadline = patience ? queue_.front().posted + *patience : Instant::max();
  return changed_.wait_until(lock, deadline, [this] { return queue_.empty(); });
}

Duration StorageThread::busy_time() const {
  if (!thread_.joinable()) return {};
  const std::lock_guard lock(mutex_);
  return queue_.empty() ? Duration() : now() - std::max(queue_.front().posted, last_done_);
}

void StorageThread::run() {
  std::unique_lock lock(mutex_);
  while (!is_ending_ || !queue_.empty()) {
    changed_.wait(lock, [this] { return !queue_.empty(); });
    auto task = std::move(queue_.front().task);
    lock.unlock();
    std::exchange(task, {})();  // Destroying a task may post another.
    lock.lock();
    bytes_ -= queue_.front().bytes;
    queue_.pop_front();
    last_done_ = now();
    if (queue_.empty()) changed_.notify_all();
  }
}

}  // namespace teson

#include "teson/data/ordered_work.h"

#include <algorithm>
#include <thread>

namespace teson::data {

OrderedWork::OrderedWork(std::size_t threads) {
  if (threads == 0) threads = std::max(1U, std::thread::hardware_concurrency());
  threads_.reserve(threads);
  try {
    for (std::size_t thread = 0; thread < threads; ++thread)
      threads_.emplace_back("prepare", [this, thread] { run(thread); });
  } catch (...) {
    end();
    throw;
  }
}

OrderedWork::~OrderedWork() {
  end();
}

void OrderedWork::end() {
  {
    const std::lock_guard lock(mutex_);
    ends_ = true;
    waiting_.clear();
  }
  changed_.notify_all();
  for (Thread& thread : threads_)
    thread.join();
}

void OrderedWork::run(std::size_t thread) {
  std::unique_lock lock(mutex_);
  while (true) {
    changed_.wait(lock, [this] { return ends_ || !waiting_.empty(); });
    if (ends_) return;
    Task task = std::move(waiting_.front());
    waiting_.pop_front();
    lock.unlock();
    task(thread);
    lock.lock();
  }
}

Result<void> OrderedWork::take_first() {
  Job job = std::move(given_.front());
  given_.pop_front();
  TESON_TRY_VOID(job.result.get());
  return job.take ? job.take() : Result<void>{};
}

Result<void> OrderedWork::add(Work work, Take take) {
  // Enough for a thread to go on while an earlier one takes long.
  while (given_.size() >= 2 * threads_.size())
    TESON_TRY_VOID(take_first());
  Task task(std::move(work));
  given_.push_back({task.get_future(), std::move(take)});
  {
    const std::lock_guard lock(mutex_);
    waiting_.push_back(std::move(task));
  }
  changed_.notify_all();
  return {};
}

Result<void> OrderedWork::finish() {
  while (!given_.empty())
    TESON_TRY_VOID(take_first());
  return {};
}

}  // namespace teson::data

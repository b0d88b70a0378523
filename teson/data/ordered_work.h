#pragma once

#include <condition_variable>
#include <cstddef>
#include <deque>
#include <functional>
#include <future>
#include <mutex>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/thread.h"

namespace teson::data {

/// Works on several threads, and takes the results in the order in which the work was given. So
/// what comes out does not depend on the number of threads. To be used by one thread.
class OrderedWork {
 public:
  /// `thread`: 0 … threads() - 1, for what each thread keeps to itself.
  using Work = std::function<Result<void>(std::size_t thread)>;
  using Take = std::function<Result<void>()>;

  /// 0 threads: as many as the process has cores.
  explicit OrderedWork(std::size_t threads);
  /// Waits for what the threads are at, and drops the rest.
  ~OrderedWork();
  OrderedWork(const OrderedWork&) = delete;
  OrderedWork& operator=(const OrderedWork&) = delete;

  std::size_t threads() const { return threads_.size(); }
  /// Gives `work` to the next free thread. `take` is called after it, on the caller's thread, by a
  /// later call of add or finish. Waits while there is work enough. An error of some earlier work,
  /// or of its `take`, is returned; add nothing more then.
  Result<void> add(Work work, Take take = {});
  /// Waits for all and takes it.
  Result<void> finish();

 private:
  using Task = std::packaged_task<Result<void>(std::size_t thread)>;
  struct Job {
    std::future<Result<void>> result;  ///< an exception is thrown again on the caller's thread
    Take take;
  };
  void end();
  void run(std::size_t thread);
  Result<void> take_first();

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Job> given_;     ///< not yet taken
  std::deque<Task> waiting_;  ///< for a thread
  bool ends_ = false;
  std::vector<Thread> threads_;
};

}  // namespace teson::data

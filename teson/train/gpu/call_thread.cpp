#include "teson/train/gpu/call_thread.h"

#include <mutex>
#include <thread>
#include <utility>

#include "teson/base/thread.h"
#include "teson/base/world.h"

namespace teson::train {

struct CallThread::Shared {
  void serve() {
    while (const std::function<int()> call = take_call()) {
      const int returned = call();
      const std::lock_guard lock(mutex);
      result = returned;
      changed.notify_all();
    }
    std::exchange(last_task, {})();
    ended.set();
  }

  // Empty once only the last task is left.
  std::function<int()> take_call() {
    std::unique_lock lock(mutex);
    changed.wait(lock, [this] { return next_call || last_task; });
    return std::exchange(next_call, {});
  }

  void end_with(std::function<void()> task) {
    const std::lock_guard lock(mutex);
    last_task = std::move(task);
    changed.notify_all();
  }

  Mutex mutex;
  Condition changed;
  std::function<int()> next_call;
  std::optional<int> result;
  std::function<void()> last_task;
  Latch ended;
};

CallThread::~CallThread() {
  if (!shared_) return;
  shared_->end_with([] {});
  shared_->ended.wait();
}

void CallThread::start(std::function<int()> call) {
  if (!shared_) {
    shared_ = std::make_shared<Shared>();
    const auto serve = [shared = shared_] { shared->serve(); };
    // A `Thread` has to be joined, which might never end.
    World* const world = World::current();
    (world != nullptr ? world->start("teson-calls", serve) : std::thread(serve)).detach();
  }
  const std::lock_guard lock(shared_->mutex);
  shared_->result.reset();
  shared_->next_call = std::move(call);
  shared_->changed.notify_all();
}

std::optional<int> CallThread::wait_for(Duration time) const {
  std::unique_lock lock(shared_->mutex);
  if (time > Duration())
    shared_->changed.wait_for(lock, time, [this] { return shared_->result.has_value(); });
  return shared_->result;
}

void CallThread::abandon(std::function<void()> clean_up) {
  std::exchange(shared_, nullptr)->end_with(std::move(clean_up));
}

}  // namespace teson::train

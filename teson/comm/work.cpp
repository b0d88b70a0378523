#include "teson/comm/work.h"

#include <mutex>

namespace teson::comm {

void Work::State::finish(Result<void> outcome) {
  {
    const std::lock_guard lock(mutex);
    if (result) return;
    result = std::move(outcome);
    in_flight.end();
    if (unfinished) --*unfinished;
  }
  ended.notify_all();
}

Result<void> Work::wait() const {
  std::unique_lock lock(state_->mutex);
  const profile::Scope waiting({.kind = profile::Kind::wait, .name = state_->name},
                               state_->result ? nullptr : profile::current());
  state_->ended.wait(lock, [this] { return state_->result.has_value(); });
  return *state_->result;
}

bool Work::done() const {
  const std::lock_guard lock(state_->mutex);
  return state_->result.has_value();
}

Work ended_work(Result<void> outcome) {
  auto state = std::make_shared<Work::State>();
  state->finish(std::move(outcome));
  return Work(std::move(state));
}

}  // namespace teson::comm

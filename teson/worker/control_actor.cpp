#include "teson/worker/control_actor.h"

#include <chrono>
#include <mutex>
#include <utility>

#include "teson/train/recovery/links.h"

namespace teson::worker {

ControlState::ControlState() : stopper_("teson-stopper", [this] { run_stopper(); }) {}

ControlState::~ControlState() {
  {
    const std::lock_guard lock(mutex_);
    closed_ = true;
  }
  changed_.notify_all();
  stopper_.join();
}

std::optional<job::WorkerOrder> ControlState::wait_order() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return order_ || stopping_; });
  return stopping_ ? std::nullopt : order_;
}

std::optional<std::vector<job::GroupPlace>> ControlState::wait_groups() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return groups_ || stopping_; });
  return stopping_ ? std::nullopt : groups_;
}

void ControlState::begin(train::Links& links) {
  const std::lock_guard lock(mutex_);
  links_ = &links;
  changed_.notify_all();
}

void ControlState::end() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return !leaving_; });
  links_ = nullptr;
}

bool ControlState::stopping() const {
  const std::lock_guard lock(mutex_);
  return stopping_;
}

Result<void> ControlState::take_order(const job::WorkerOrder& order) {
  const std::lock_guard lock(mutex_);
  if (order_) return fail(ErrorKind::invalid, "this worker was already started");
  order_ = order;
  profile_ = order.profile;
  has_profile_ = profile_.has_value();
  changed_.notify_all();
  return {};
}

void ControlState::take_groups(const std::vector<job::GroupPlace>& groups) {
  const std::lock_guard lock(mutex_);
  groups_ = groups;
  changed_.notify_all();
}

void ControlState::leave_at_boundary(const std::vector<std::uint64_t>& staying) {
  const std::lock_guard lock(mutex_);
  staying_ = staying;
}

std::vector<std::uint64_t> ControlState::staying() const {
  const std::lock_guard lock(mutex_);
  return staying_;
}

void ControlState::order_profile(const job::ProfileOrder& order) {
  const std::lock_guard lock(mutex_);
  profile_ = order;
  has_profile_ = true;
}

std::optional<job::ProfileOrder> ControlState::take_profile() {
  if (!has_profile_) return std::nullopt;
  const std::lock_guard lock(mutex_);
  has_profile_ = false;
  return profile_;
}

void ControlState::stop() {
  const std::lock_guard lock(mutex_);
  stopping_ = true;
  changed_.notify_all();
}

void ControlState::run_stopper() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return closed_ || (stopping_ && links_ != nullptr); });
  if (closed_) return;
  leaving_ = true;
  auto& links = *links_;
  lock.unlock();
  links.close(true, "asked to stop", std::chrono::milliseconds(200));
  lock.lock();
  leaving_ = false;
  changed_.notify_all();
}

namespace {

class ControlActor final : public job::WorkerControl {
 public:
  explicit ControlActor(std::shared_ptr<ControlState> state) : state_(std::move(state)) {}
  Result<void> start(const job::WorkerOrder& order) override { return state_->take_order(order); }
  void meet(const std::vector<job::GroupPlace>& groups) override { state_->take_groups(groups); }
  void stop_at_boundary() override { state_->requests()->stop = true; }
  void checkpoint_now() override { state_->requests()->checkpoint = true; }
  void leave_at_boundary(const std::vector<std::uint64_t>& staying) override {
    state_->leave_at_boundary(staying);
  }
  void profile(const job::ProfileOrder& order) override { state_->order_profile(order); }

 private:
  std::shared_ptr<ControlState> state_;
};

}  // namespace

std::unique_ptr<job::WorkerControl> control_actor(std::shared_ptr<ControlState> state) {
  return std::make_unique<ControlActor>(std::move(state));
}

}  // namespace teson::worker

#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "teson/base/thread.h"
#include "teson/job/control.h"
#include "teson/train/trainer_options.h"

namespace teson::train {
class Links;
}  // namespace teson::train

namespace teson::worker {

/// What the control actor and the end of the process say to the step loop. Threads: any.
class ControlState {
 public:
  ControlState();
  ~ControlState();

  /// Blocks until the controller's order came; nothing if the process is to end first.
  std::optional<job::WorkerOrder> wait_order();
  /// The same for those that are to be met, by replica.
  std::optional<std::vector<job::GroupPlace>> wait_groups();
  /// The step loop runs from here …
  void begin(train::Links& links);
  /// … to here: the links are not touched afterwards. Idempotent.
  void end();
  bool stopping() const;
  const std::shared_ptr<train::StepRequests>& requests() const { return requests_; }

  Result<void> take_order(const job::WorkerOrder& order);
  void take_groups(const std::vector<job::GroupPlace>& groups);
  void leave_at_boundary(const std::vector<std::uint64_t>& staying);
  /// The list of the last leave_at_boundary; empty if there was none.
  std::vector<std::uint64_t> staying() const;
  void order_profile(const job::ProfileOrder& order);
  /// Returns each such order once.
  std::optional<job::ProfileOrder> take_profile();
  /// The process is to end: whatever the step loop waits for is ended, on a thread of this object.
  /// Returns at once.
  void stop();

 private:
  void run_stopper();

  mutable Mutex mutex_;
  Condition changed_;
  std::optional<job::WorkerOrder> order_;
  std::optional<std::vector<job::GroupPlace>> groups_;
  std::vector<std::uint64_t> staying_;
  std::optional<job::ProfileOrder> profile_;
  std::atomic<bool> has_profile_ = false;  ///< spares each step the lock
  bool stopping_ = false;
  bool leaving_ = false;  ///< the stopper is inside `links_`
  bool closed_ = false;
  const std::shared_ptr<train::StepRequests> requests_ = std::make_shared<train::StepRequests>();
  train::Links* links_ = nullptr;
  Thread stopper_;
};

/// The actor behind job::WorkerControl.
std::unique_ptr<job::WorkerControl> control_actor(std::shared_ptr<ControlState> state);

}  // namespace teson::worker

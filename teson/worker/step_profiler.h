#pragma once

#include <cstdint>
#include <functional>
#include <optional>

#include "teson/actor/actor.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/control.h"

namespace teson::train {
class Arrays;
}

namespace teson::worker {

/// Records the steps of WorkerOrder::profile, and sends each to the controller as soon as it has
/// ended, so that a worker's death loses only the step that was running. The step loop's thread.
class StepProfiler {
 public:
  /// On a host of a cluster, it compares its clock with the controller's. `order` outlives it.
  StepProfiler(actor::Hosting& proc, const job::WorkerOrder& order);

  /// Calls `attempt`, which runs this step, and returns its result. `arrays` know the device.
  Result<void> run(std::int64_t step, int replicas, train::Arrays& arrays,
                   const std::function<Result<void>()>& attempt);

 private:
  void compare_clocks(Duration patience);
  void send(job::ProfileReport report);

  const job::WorkerOrder& order_;
  actor::Actor<job::ProfileSink> sink_;
  actor::Actor<job::ControllerClock> clock_;
  std::optional<job::ClockOffset> offset_;
  Instant compared_{};
  bool has_prepared_ = false;
  std::optional<Instant> interrupted_;  ///< the last attempt, if it was
};

}  // namespace teson::worker

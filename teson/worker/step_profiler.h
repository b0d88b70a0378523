#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "teson/actor/actor.h"
#include "teson/base/clock.h"
#include "teson/job/control.h"
#include "teson/profile/recorder.h"

namespace teson::train {
class Arrays;
}

namespace teson::worker {

/// Records the steps of a ProfileOrder, and sends each to the controller as soon as it has
/// ended, so that a worker's death loses only the step that was running. The step loop's thread.
class StepProfiler {
 public:
  /// On a host of a cluster, it compares its clock with the controller's. `order` outlives it.
  StepProfiler(actor::Hosting& proc, const job::WorkerOrder& order, job::ProfileOrder profile);

  job::StepRange steps() const { return profile_.steps; }
  /// Adds up a recording, which is nested, and sends it. A script makes its own.
  void send(job::ProfileReport report);

  /// Begins an attempt at a step. `arrays` know the device.
  void begin(std::int64_t step, int replicas, train::Arrays& arrays);
  /// Does nothing unless an attempt is being recorded.
  void end(bool is_complete);

 private:
  struct Attempt {
    std::int64_t step = 0;
    int replicas = 0;
    Instant began;
    std::shared_ptr<profile::Recorder> recorder;
    profile::Recorder::Use use{*recorder};
    profile::Scope scope;
  };

  void compare_clocks(Duration patience);

  const job::WorkerOrder& order_;
  job::ProfileOrder profile_;
  actor::Actor<job::ProfileSink> sink_;
  actor::Actor<job::ControllerClock> clock_;
  std::optional<job::ClockOffset> offset_;
  Instant compared_{};
  bool has_prepared_ = false;
  std::optional<Attempt> attempt_;
  std::optional<Instant> interrupted_;  ///< the last attempt, if it was
};

}  // namespace teson::worker

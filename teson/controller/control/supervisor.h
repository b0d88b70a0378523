#pragma once

#include <cstdint>
#include <functional>
#include <memory>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/reports.h"

namespace teson::hosts {
class EventQueue;
}

namespace teson::controller {
class MeshWorkers;
struct Parts;

/// The part of the controller that runs a job whose workers are not its ranks, as under `teson
/// torchrun`. The controller's other parts place the job, replace its hosts and restart it. The
/// supervisor tells them of the ranks' progress, and ends the job. Threads: only the controller's.
class Supervisor {
 public:
  /// Callbacks that give the controller the reports that, in other kinds of job, its workers send.
  struct Reports {
    std::function<void(std::int64_t step)> loaded;
    std::function<void(const job::EnteredReport&)> entered;
    std::function<void(const job::StepReport&)> committed;
    std::function<void(const job::CheckpointReport&)> saved;
  };

  virtual ~Supervisor() = default;

  /// Whether the ranks form replica groups, which need a lighthouse.
  virtual bool has_replica_groups() const = 0;
  virtual void tick() = 0;
  /// When the next tick is due.
  virtual Instant deadline() const = 0;
  /// SIGUSR1 and SIGUSR2 go to the ranks that handle them. Any other signal goes to all ranks when
  /// the job stops them.
  virtual void on_signal(int signal) = 0;
  /// Tells the launchers on the other nodes how the job has ended.
  virtual void finish() = 0;
};

/// The parts, the workers and the queue must outlive the Supervisor.
using OpenSupervisor = std::function<Result<std::unique_ptr<Supervisor>>(
    Parts&, MeshWorkers&, hosts::EventQueue&, const Supervisor::Reports&)>;

}  // namespace teson::controller

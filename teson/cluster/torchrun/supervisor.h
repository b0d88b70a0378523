#pragma once

#include <cstdint>
#include <functional>
#include <memory>

#include "teson/base/error.h"
#include "teson/job/reports.h"

namespace teson::cluster {
class EventQueue;
class MeshWorkers;
struct Parts;
}  // namespace teson::cluster

namespace teson::cluster::torchrun {

/// Callbacks that give the controller the reports that, in other kinds of job, its workers send.
struct Reports {
  std::function<void(std::int64_t step)> loaded;
  std::function<void(const job::EnteredReport&)> entered;
  std::function<void(const job::StepReport&)> committed;
  std::function<void(const job::CheckpointReport&)> saved;
};

/// The part of the controller that runs `teson torchrun` (docs/guides/torchrun.md). The
/// controller's other parts see the job as one replica (several with torchft) whose shards are
/// nodes; they place the job, replace its hosts and restart it. The Supervisor has a
/// GroupSupervisor for each replica, and ends the job. Threads: only the controller's.
class Supervisor {
 public:
  /// The parts, the workers and the queue must outlive the Supervisor.
  static Result<std::unique_ptr<Supervisor>> open(Parts& parts, MeshWorkers& workers,
                                                  EventQueue& queue, const Reports& reports);
  virtual ~Supervisor() = default;

  virtual void tick() = 0;
  /// When the next tick is due.
  virtual Instant deadline() const = 0;
  /// SIGUSR1 and SIGUSR2 go to the ranks that handle them. Any other signal goes to all ranks when
  /// the job stops them.
  virtual void on_signal(int signal) = 0;
  /// Tells the launchers on the other nodes how the job has ended.
  virtual void finish() = 0;
};

}  // namespace teson::cluster::torchrun

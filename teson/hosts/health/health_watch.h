#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/thread.h"
#include "teson/hosts/event_queue.h"
#include "teson/hosts/health/machine_health.h"
#include "teson/hosts/launchers/launcher.h"

namespace teson::hosts {

/// Watches the machines of a run: their agents look at them before they are used, and every few
/// seconds from then on. What SLURM says of its nodes counts, too.
class HealthWatch {
 public:
  /// Nothing should train on the machine of this name any more, and why. Once for each reason.
  /// `is_order`: people or a scheduler said so, and no check, which may be wrong.
  using Sick =
      std::function<void(const std::string& host, const std::string& reason, bool is_order)>;
  /// Called on threads of this object or of the system, and not once it is gone.
  struct Events {
    /// The machine has been looked at for the first time.
    std::function<void(const actor::Host& host)> examined;
    Sick sick;
    /// It has failed the admission check; `examined` does not follow.
    std::function<void(const actor::Host& host, const std::string& reason)> rejected;
    std::function<void(const std::string& line)> say;
    /// A host that was sick or rejected has passed a new check: of a new agent, after SLURM has
    /// ended its drain, or because what was found has passed.
    std::function<void(const std::string& host)> recovered;
  };

  /// `folder`: whose disk must have room, on each machine. `scheduler`: of the nodes, or null.
  /// `gpus`: how many each must have. `nccl_settings`: empty unless their GPUs talk to each other.
  /// `python`: as for admit_gpus. The system outlives it.
  HealthWatch(actor::System& system, std::string folder, int gpus, std::string python,
              const Launcher* scheduler, std::vector<std::string> nccl_settings, Events events);
  ~HealthWatch();
  HealthWatch(const HealthWatch&) = delete;
  HealthWatch& operator=(const HealthWatch&) = delete;

  /// A machine has joined. Threads: any.
  void add(const actor::Host& host);

 private:
  struct Known;
  class Observer;
  void watch_drains(const Launcher& scheduler);
  void examine(std::uint64_t number);

  const std::string folder_;
  const int gpus_;
  const std::string python_;
  const std::vector<std::string> nccl_settings_;
  /// Shared with the observer, which lives as long as the system.
  const std::shared_ptr<Known> known_;
  const actor::ActorRef<HealthObserver> observer_;
  EventQueue queue_;
  bool ending_ = false;  ///< the thread's
  Thread drain_watch_;
};

}  // namespace teson::hosts

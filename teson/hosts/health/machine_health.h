#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/actor/proc.h"
#include "teson/base/thread.h"
#include "teson/hosts/event_queue.h"
#include "teson/reliability/health.h"

namespace teson::hosts {

/// The reason of an agent that was told to end.
inline constexpr const char* leaves_text = "its agent was told to end (SIGTERM)";

/// In a run's process: what the agents of its machines find.
class HealthObserver {
 public:
  virtual ~HealthObserver() = default;
  /// Machine `number` has been looked at. Why nothing should train there, each reason once. No
  /// reason: it is healthy at the first look, or all that was found has passed.
  virtual void examined(std::uint64_t number, const std::vector<std::string>& reasons) = 0;
  /// It has failed the admission check. This comes instead of `examined`.
  virtual void rejected(std::uint64_t number, const std::string& reason) = 0;
  /// A line for the user, such as that a check cannot be made there.
  virtual void notice(const std::string& what) = 0;
  /// The same, if it matters which host says so.
  virtual void host_notice(std::uint64_t number, const std::string& what) = 0;
  using endpoints = actor::Endpoints<&HealthObserver::examined, &HealthObserver::rejected,
                                     &HealthObserver::notice, &HealthObserver::host_notice>;
};

/// The health of a machine: an actor of its agent (`teson host`).
class MachineHealth {
 public:
  virtual ~MachineHealth() = default;
  /// Looks now and every few seconds from then on, also at the disk of this folder. Once.
  /// With `gpus` above 0 admit_gpus comes first, with `python`, and then describe_fabric if there
  /// are `nccl_settings`.
  virtual void watch(const actor::ActorRef<HealthObserver>& observer, std::uint64_t number,
                     const std::string& folder, std::int32_t gpus, const std::string& python,
                     const std::vector<std::string>& nccl_settings) = 0;
  /// Returns its argument, for measuring the network.
  virtual std::string echo(const std::string& bytes) { return bytes; }
  using endpoints = actor::Endpoints<&MachineHealth::watch, &MachineHealth::echo>;
};

/// That of this machine.
class OwnHealth final : public MachineHealth {
 public:
  /// What a look finds.
  using Look = std::function<std::vector<reliability::Finding>()>;
  /// `leaves`: somebody has told the agent to end, so that nothing should stay on this machine.
  /// `look`: another one than reliability::Examination's, in simulations. Process and `leaves`
  /// outlive it.
  OwnHealth(actor::Proc& proc, const std::atomic<bool>& leaves, Look look = {})
      : proc_(proc), leaves_(leaves), look_(std::move(look)) {}
  ~OwnHealth() override;
  void watch(const actor::ActorRef<HealthObserver>& observer, std::uint64_t number,
             const std::string& folder, std::int32_t gpus, const std::string& python,
             const std::vector<std::string>& nccl_settings) override;

 private:
  void stop();
  void keep_looking(const actor::Actor<HealthObserver>& run, std::uint64_t number,
                    const std::string& folder, std::int32_t gpus);

  actor::Proc& proc_;
  const std::atomic<bool>& leaves_;
  Look look_;
  EventQueue queue_;
  bool ending_ = false;  ///< the thread's
  Thread thread_;
};

}  // namespace teson::hosts

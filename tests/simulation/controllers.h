#pragma once

#include <filesystem>
#include <optional>
#include <string>

#include "teson/controller/takeover/lease.h"
#include "teson/hosts/event_queue.h"

namespace teson::simulation {

class JobScenario;

/// The controllers of a simulated run. If they are `struck`, they are lost, frozen, or told to stop
/// during a recovery, and the run has no other faults.
class Controllers {
 public:
  Controllers(JobScenario& job, bool are_struck) : job_(job), are_struck_(are_struck) {}

  bool are_struck() const { return are_struck_; }
  void disturb();

  /// Where agents join the newest.
  std::string address() const { return "tcp:host0:" + std::to_string(port_); }
  /// For a controller, before it opens the run's folder. Returns whether it has taken over.
  bool begin_session(std::optional<controller::Lease>& lease);
  /// And after that.
  void guard(std::optional<controller::Lease>& lease, hosts::EventQueue& queue) const;

 private:
  void stop_during_recovery();
  void lose_controller();

  JobScenario& job_;
  const bool are_struck_;
  int port_ = 7000;
  std::optional<std::filesystem::path> claimed_lease_;  ///< for the next controller
};

}  // namespace teson::simulation

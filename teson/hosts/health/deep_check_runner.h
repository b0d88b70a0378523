#pragma once

#include <cstdint>
#include <stop_token>
#include <string>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/actor/proc.h"
#include "teson/base/thread.h"
#include "teson/hosts/deep_check.h"

namespace teson::hosts {

/// Receives the results of deep checks, in the controller.
class DeepCheckObserver {
 public:
  virtual ~DeepCheckObserver() = default;
  /// `verdict` is a DeepCheckResult::Verdict.
  virtual void checked(std::uint64_t ticket, std::uint8_t verdict, const std::string& text) = 0;
  using endpoints = actor::Endpoints<&DeepCheckObserver::checked>;
};

/// An actor of a host's agent, which runs deep checks there. A check ends with the actor, and so
/// with the agent's connection to its controller.
class DeepCheckRunner {
 public:
  /// The process outlives the actor.
  explicit DeepCheckRunner(actor::Proc& proc) : proc_(proc) {}
  ~DeepCheckRunner() { stop(); }
  DeepCheckRunner(const DeepCheckRunner&) = delete;
  DeepCheckRunner& operator=(const DeepCheckRunner&) = delete;

  /// Returns at once. The observer gets the result, with the ticket.
  void run(const actor::ActorRef<DeepCheckObserver>& observer, std::uint64_t ticket,
           const std::string& command, std::int32_t timeout_s) {
    stop();
    stop_ = {};
    thread_ = Thread("teson-check", [=, to = proc_.actor(observer), token = stop_.get_token()] {
      const auto [verdict, text] = run_deep_check({command, timeout_s}, token);
      (void)to.cast<&DeepCheckObserver::checked>(ticket, static_cast<std::uint8_t>(verdict), text);
    });
  }
  using endpoints = actor::Endpoints<&DeepCheckRunner::run>;

 private:
  void stop() {
    stop_.request_stop();
    if (thread_.joinable()) thread_.join();
  }

  actor::Proc& proc_;
  std::stop_source stop_;
  Thread thread_;
};

}  // namespace teson::hosts

#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/thread.h"
#include "teson/hosts/event_queue.h"
#include "teson/hosts/health/deep_check_runner.h"
#include "teson/hosts/health/health_watch.h"

namespace teson::hosts {

/// Has the agents run the site's deep check, and judges a failure by how the other hosts fare. A
/// host is blamed only if at least as many hosts have passed their latest check as have failed it.
/// So a host that has failed waits for the checks that still run, and for the hosts that are still
/// expected. Threads: any.
class DeepCheckCoordinator {
 public:
  /// These are called on the coordinator's thread, and not once the coordinator is gone.
  struct Events {
    std::function<void(const std::string& line)> say;
    std::function<void(const std::string& host, const std::string& evidence)> failed;
    /// A host that was blamed has passed a later check, or `on_recovered` has been let through.
    std::function<void(const std::string& host)> recovered;
  };

  /// `expected` is the number of hosts that should join. The system outlives the coordinator.
  DeepCheckCoordinator(actor::System& system, DeepCheck check, int expected, Events events);
  ~DeepCheckCoordinator();
  DeepCheckCoordinator(const DeepCheckCoordinator&) = delete;
  DeepCheckCoordinator& operator=(const DeepCheckCoordinator&) = delete;

  /// The caller keeps ranks off the host until `done` is called, which follows `failed`, if any.
  void check(const actor::Host& host, std::function<void()> done);
  /// The other health checks have cleared the host, which counts unless it has failed this one.
  void on_recovered(const std::string& host);

 private:
  class Observer;
  struct Request {
    actor::Host host;
    std::function<void()> done;
    Instant deadline{};
    std::string failure{};
  };

  void start(const actor::Host& host, std::function<void()> done);
  void on_result(std::uint64_t ticket, const DeepCheckResult& result);
  void give_up_on_lost_hosts();
  void judge_failures();

  const DeepCheck check_;
  const int expected_;
  const Events events_;
  /// Shared with the observer, which lives as long as the system.
  const std::shared_ptr<EventQueue> queue_ = std::make_shared<EventQueue>();
  const actor::ActorRef<DeepCheckObserver> observer_;

  // Only the coordinator's thread uses the rest.
  std::uint64_t next_ticket_ = 0;
  std::map<std::uint64_t, Request> running_;                ///< by ticket
  std::vector<Request> unjudged_;                           ///< These have failed.
  std::map<std::string, DeepCheckResult::Verdict> latest_;  ///< by host
  std::set<std::string> blamed_;
  Instant expects_until_{};
  bool is_ending_ = false;
  Thread thread_;
};

/// Returns events that put the deep check between a host's first examination and its use. Hosts
/// that are examined before `checks_from` skip the check.
HealthWatch::Events with_deep_check(HealthWatch::Events events,
                                    const std::weak_ptr<DeepCheckCoordinator>& coordinator,
                                    Instant checks_from = {});

}  // namespace teson::hosts

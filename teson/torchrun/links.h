#pragma once

#include <atomic>
#include <cstdint>
#include <string>
#include <tuple>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"

// These actors carry the lines of messages.h.
namespace teson::torchrun {

/// Receives the nodes' reports in the controller.
class NodeObserver {
 public:
  virtual ~NodeObserver() = default;
  /// `instance` names the attempt, as in job::WorkerOrder.
  virtual void heard(std::uint64_t instance, std::int32_t node, const std::string& lines) = 0;
  using endpoints = actor::Endpoints<&NodeObserver::heard>;
};

/// Receives the controller's orders in the keeper of each node.
class NodeLink {
 public:
  virtual ~NodeLink() = default;
  virtual void tell(const std::string& line) = 0;
  using endpoints = actor::Endpoints<&NodeLink::tell>;
  using arguments = std::tuple<actor::ActorRef<NodeObserver>>;
};

/// Receives the job's exit status in each host agent. An agent that stands in for a node's torchrun
/// exits with that status.
class JobEnd {
 public:
  explicit JobEnd(std::atomic<int>& status) : status_(status) {}
  void ended(std::int32_t status) { status_ = status; }
  using endpoints = actor::Endpoints<&JobEnd::ended>;

 private:
  std::atomic<int>& status_;
};

}  // namespace teson::torchrun

#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "teson/actor/system.h"
#include "teson/cluster/hosts/host_files.h"

namespace teson::python {

struct HostAgent {
  actor::Host host;
  actor::Actor<cluster::HostFiles> files;
};

/// What happens to new procs for a lost host while there is no spare.
struct SparePolicy {
  Duration timeout{};      ///< how long they wait for one
  bool may_share = false;  ///< whether they then start on the other hosts of their mesh
};

/// Decides which host stands behind each index of cluster_hosts(). A spare takes the index of a
/// lost or unhealthy host when procs are next started there, and keeps it. The caller locks.
class HostPool {
 public:
  using Agents = std::vector<std::shared_ptr<HostAgent>>;

  HostPool(std::size_t count, SparePolicy policy, std::function<void(const std::string&)> say)
      : count_(count), policy_(policy), say_(std::move(say)) {}

  /// Adds a host that has passed its admission check.
  void add(HostAgent agent);
  void set_unhealthy(const std::string& name) { unhealthy_.insert(name); }
  void set_healthy(const std::string& name) { unhealthy_.erase(name); }
  /// Returns whether every index has been given its first host.
  bool is_complete() const { return places_.size() == count_; }
  /// Returns the host for each index of the region, or none at all while a spare is awaited.
  Result<Agents> choose(const actor::Region& region);

 private:
  struct Place {
    std::shared_ptr<HostAgent> agent;
    std::optional<Instant> waits_until{};
  };
  void replace_if_needed(std::size_t index);

  const std::size_t count_;
  const SparePolicy policy_;
  const std::function<void(const std::string&)> say_;
  std::vector<Place> places_;
  Agents spares_;
  std::set<std::string> unhealthy_;
};

}  // namespace teson::python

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
#include "teson/hosts/host_files.h"
#include "teson/hosts/hosts_wanted.h"

namespace teson::python {

struct HostAgent {
  actor::Host host;
  actor::Actor<hosts::HostFiles> files;
};

using hosts::SparePolicy;

/// Decides which host stands behind each index of a pool. A spare takes the index of a lost
/// or unhealthy host when procs are next started there, and keeps it. The caller locks.
class HostPlaces {
 public:
  using Agents = std::vector<std::shared_ptr<HostAgent>>;

  HostPlaces(std::size_t count, SparePolicy policy, std::function<void(const std::string&)> say)
      : policy_(std::move(policy)), say_(std::move(say)), places_(count) {}

  /// Adds a host that has passed its admission check. It takes the index `rank` if that is free,
  /// and without a rank the indices go by the order of arrival.
  void add(HostAgent agent, std::optional<std::size_t> rank);
  /// Gives spares the indices of ranks that have not joined some seconds after the first one. Their
  /// hosts were probably lost while no program was attached.
  void replace_absent();
  /// Returns whether unhealthy hosts outnumber the spares, in the seconds in which more may join.
  bool awaits_spares() const;
  void set_unhealthy(const std::string& name) { unhealthy_.insert(name); }
  void set_healthy(const std::string& name) { unhealthy_.erase(name); }
  /// A host that runs the deep check gets no procs. If a spare takes its index, it becomes a spare.
  void begin_check(const std::string& name) { under_check_.insert(name); }
  void end_check(const std::string& name) { under_check_.erase(name); }
  /// Returns whether every index has been given its first host.
  bool is_complete() const;
  /// Returns the host for each index of the region, or none at all while a spare is awaited.
  /// Without `may_share`, no rank starts on another index's host, whatever the policy says.
  Result<Agents> choose(const actor::Region& region, bool may_share);
  /// Gives a healthy spare, if any, an index beyond the pool's. No spare replaces it there.
  std::optional<std::size_t> lend_spare();
  /// Makes that host a spare again. Its index is not used again.
  void take_back(std::size_t index);

 private:
  struct Place {
    std::shared_ptr<HostAgent> agent;  ///< null until the first host has come
    std::optional<Instant> waits_until{};
  };
  void replace_if_needed(std::size_t index);
  bool has_index(const std::string& name) const;

  const SparePolicy policy_;
  const std::function<void(const std::string&)> say_;
  std::vector<Place> places_;
  std::optional<Instant> first_rank_joined_;
  Agents spares_;
  Agents lent_;  ///< in the order of their indices; null once taken back
  std::set<std::string> unhealthy_;
  std::set<std::string> under_check_;
};

}  // namespace teson::python

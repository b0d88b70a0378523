#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "teson/hosts/host_roster.h"
#include "teson/job/control.h"

namespace teson::controller {

/// The worker processes of a run and their hosts: all that the controller's parts can touch. Tests
/// put a fake in its place. The controller's thread.
class Workers {
 public:
  virtual ~Workers() = default;

  /// Empty for a run on this host alone.
  virtual hosts::HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy) = 0;
  /// These are as in actor::System and Hosts.
  virtual std::vector<std::string> host_names() const = 0;
  virtual void avoid_host(const std::string& host) = 0;
  virtual void readmit_host(const std::string& host) = 0;
  virtual void cordon_host(const std::string& host, bool is_cordoned) = 0;
  virtual bool start_deep_check(const std::string& host) = 0;
  virtual void set_right() = 0;
  virtual Duration copy_time() const = 0;

  /// Whether the first workers have been spawned. Until then no replica may be named.
  virtual bool exist() const = 0;
  /// These are as in actor::ProcMesh, but count in replicas.
  virtual std::string host(int replica, int shard) const = 0;
  virtual std::uint64_t incarnation(int replica) const = 0;
  virtual bool kill(int replica, int shard, int signal) = 0;
  virtual void kill_left(int first_replica, int replicas) = 0;
  virtual bool can_move(int replica) const = 0;
  virtual void vacate(int replica) = 0;
  virtual std::size_t free_places() const = 0;
  virtual void set_ranks_per_host(int ranks) = 0;
  /// Replaces or moves the replica's processes. It returns at once; the result comes as an event.
  virtual void respawn(int replica, bool moves) = 0;

  /// These cast to job::WorkerControl. Without a replica, `meet` goes to all.
  virtual void start(int replica, std::uint64_t instance, bool others_train) = 0;
  virtual void meet(std::optional<int> replica, const std::vector<job::GroupPlace>& places) = 0;
  virtual void leave_at_boundary(int replica, const std::vector<std::uint64_t>& staying) = 0;
  virtual void stop_at_boundary() = 0;
  virtual void checkpoint_now() = 0;
};

}  // namespace teson::controller

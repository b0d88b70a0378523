#pragma once

#include <cstddef>
#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/controller/admin/size_request.h"
#include "teson/job/config.h"

namespace teson::controller {

/// `invalid` if a job of this kind cannot change its size.
Result<void> check_scalable(const job::Config& config);

/// The size that a job should have, and which replicas to start and end for it. A replica's number
/// is a slot, which is vacant while no replica uses it. A drained host's replicas are replaced by
/// new ones in other slots, so the numbers in use may have gaps. It is a value that reads no clock
/// and touches no process.
class Scaling {
 public:
  /// The hosts that workers may be started on.
  struct Fleet {
    std::vector<std::string> hosts;    ///< one name for each agent, drained ones too
    bool is_allocation = false;        ///< so no more are going to come by themselves
    std::set<std::string> unusable{};  ///< unhealthy hosts that have no replica and get none
    int elastic_nodes_min = 0;         ///< if set, the only replica fits on so many hosts
    bool may_borrow = false;           ///< so a drain may wait for a host that is not there yet
  };
  struct Slot {
    enum class State : std::uint8_t {
      vacant,
      down,      ///< it has no workers, or they are being ended
      spawning,  ///< its workers are being placed
      starting,
      training,  ///< it holds the state
    };
    State state = State::vacant;
    bool is_busy = false;      ///< another change is under way, so it takes no command now
    bool is_stranded = false;  ///< it is down, and no host can take it
    bool is_drained = false;   ///< a worker of it runs on a drained host
    bool is_leaving = false;   ///< it was told to leave, which cannot be taken back
  };
  /// Each is a list of slots.
  struct Commands {
    std::vector<std::size_t> add;
    std::vector<std::size_t> vacate;   ///< they are down, and are not restarted
    std::vector<std::size_t> leave;    ///< at a step boundary, once enough `holders` are there
    std::vector<std::size_t> holders;  ///< they hold the state, and have not been told to leave
  };

  /// `nodes`: that the configured replicas train on; 0 for this host alone. `gpus_per_node` is 0
  /// if it is not known. The configuration outlives it.
  Scaling(const job::Config& config, int nodes, int gpus_per_node);

  int replicas() const { return replicas_; }
  const std::set<std::string>& drained() const { return drained_; }
  std::size_t slots_max() const;
  /// As many as in the configured layout, or one for each GPU once the job needs more places.
  int workers_per_host() const;
  int nodes_for(int replicas) const;
  /// How many replicas a session starts with on so many nodes. The others are added.
  int first_replicas(int nodes) const;
  /// How many of the wanted replicas fit on the hosts that are usable and not drained.
  int replicas_on(const Fleet& fleet) const;

  /// These change nothing if they fail, with `invalid`.
  Result<void> scale(int replicas, const Fleet& fleet);
  /// On Kubernetes, where a host is "NODE/POD", the name of a node stands for all its pods.
  Result<void> drain(const std::string& host, const Fleet& fleet);
  /// Drains the pods that have come to a drained node, and returns them.
  std::vector<std::string> drain_newcomers(const Fleet& fleet);
  Result<void> undrain(const std::string& host);
  /// An added replica cannot start, so the job does without it.
  void forgo_one();

  /// `free_places`: for workers on healthy hosts; not used on this host alone.
  Commands next(std::span<const Slot> slots, std::size_t free_places) const;
  JobSize size_of(std::span<const Slot> slots) const;

 private:
  int waves() const { return config_->batch.lanes / config_->cluster.shards; }

  const job::Config* config_;
  int nodes_;
  int gpus_per_node_;
  int replicas_;
  std::set<std::string> drained_;
  std::set<std::string> drained_names_;  ///< as they were given
};

}  // namespace teson::controller

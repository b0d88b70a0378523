#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "python/actors/host_pool.h"
#include "python/actors/output_relay.h"
#include "teson/actor/system.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/job/run_folder.h"

namespace teson::python {

/// Python programs broadcast without waiting, so their mailboxes are larger than the default.
inline constexpr actor::MailboxLimits mailbox_limits{.messages_max = 1 << 20,
                                                     .bytes_max = std::size_t{64} << 30};

/// What the main process of a Python actor program owns: its run folder, host agents and procs.
/// Threads: any.
class Owner {
 public:
  /// Reports that an actor has failed, or with actor 0 that a proc has died.
  using OnFailure =
      std::function<void(std::uint64_t proc, std::uint64_t actor, const std::string& report)>;

  struct Procs {
    std::string name;
    actor::Shape per_host;
    /// The part of the cluster's hosts to use. Without one, it is the host of the proc `beside`.
    std::optional<actor::RegionLayout> hosts;
    std::uint64_t beside = 0;
    std::vector<std::string> command;
    std::vector<std::map<std::string, std::string>> environments;  ///< one, or one for each rank
  };

  /// The number of each rank's proc, and the name of its host.
  using Started = std::vector<std::pair<std::uint64_t, std::string>>;
  struct Launched {
    int count = 0;        ///< of the hosts; 0 if neither the user nor SLURM names any
    std::string address;  ///< of this host, as the others reach it
  };

  /// Takes the run folder and clears its logs. `overloaded` while another program has it, and
  /// `invalid` if it holds something else.
  static Result<std::unique_ptr<Owner>> open(const std::filesystem::path& folder,
                                             const std::string& script, std::string secret,
                                             Duration heartbeat, OnFailure on_failure);
  actor::System& system() { return system_; }

  /// Starts the cluster's agents, once. `programs` is the folder of `teson`, and `python` checks
  /// the GPUs.
  Result<Launched> launch(cluster::HostsWanted wanted, SparePolicy policy,
                          const std::filesystem::path& programs, const std::string& python);
  Result<bool> have_hosts_joined();

  /// Returns no procs while it waits for a spare host. The caller then tries again.
  Result<Started> spawn(const Procs& wanted);
  /// Asks the meshes of these procs to end, kills what is left after five seconds, and waits.
  void stop(const std::vector<std::uint64_t>& procs);
  /// Stops all procs in that way, copies their last output, and ends the agents.
  void close(Duration grace);

 private:
  struct Member {
    std::shared_ptr<actor::ProcMesh> mesh;
    std::shared_ptr<HostAgent> agent;  ///< none on this host
  };
  Owner(const std::filesystem::path& folder, std::string secret, Duration heartbeat,
        OnFailure on_failure);
  std::filesystem::path spool_folder() const { return paths_.dir / "spool"; }
  cluster::HealthWatch::Events health_events(bool acts, std::optional<std::size_t> spares);
  void admit(const actor::Host& host);
  /// Works like HostPool::choose. Null stands for this host.
  Result<HostPool::Agents> hosts_for(const Procs& wanted);
  Result<actor::ProcMesh> start(const Procs& wanted, const HostPool::Agents& agents,
                                actor::ProcOptions options);

  const job::RunPaths paths_;
  const std::string secret_;
  const Duration heartbeat_;
  const OnFailure on_failure_;
  job::RunLock lock_;
  job::OwnedSocketFolder sockets_;
  actor::System system_;

  Mutex mutex_;
  std::optional<Error> hosts_error_;
  std::optional<HostPool> hosts_;
  std::set<std::string> rejected_;  ///< hosts that have failed the admission check
  std::shared_ptr<cluster::HealthWatch> health_;
  std::unique_ptr<cluster::Agents> launchers_;
  std::map<std::uint64_t, Member> members_;                                ///< by proc
  std::unique_ptr<OutputRelay> output_ = std::make_unique<OutputRelay>();  ///< none once closed
};

}  // namespace teson::python

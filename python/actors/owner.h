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
#include "teson/hosts/allocation.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/launcher.h"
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
    /// The part of a pool's hosts to use. Without one, it is the host of the proc `beside`.
    std::optional<actor::RegionLayout> hosts;
    std::string pool;  ///< the folder of an allocation, or empty for the command line's hosts
    std::uint64_t beside = 0;
    std::vector<std::string> command;
    std::vector<std::map<std::string, std::string>> environments;  ///< one, or one for each rank
    bool may_share = true;                                         ///< see HostPlaces::choose
  };

  /// The number of each rank's proc, and the name of its host.
  using Started = std::vector<std::pair<std::uint64_t, std::string>>;
  struct Launched {
    int count = 0;        ///< of the hosts; 0 if neither the user nor SLURM names any
    std::string address;  ///< of this host, as the others reach it
  };
  /// What is appended to the spool file is shown like a proc's output, until end_output.
  struct Output {
    std::uint64_t number = 0;
    std::filesystem::path spool;
  };
  /// An allocation of teson.job, whose agents someone else has started.
  struct Allocation {
    std::string folder;
    hosts::HostsWanted hosts;
    SparePolicy policy;
    bool is_local = false;                       ///< its agents run on this machine
    const hosts::Launcher* scheduler = nullptr;  ///< of the hosts
    hosts::VariableChanges variables;
  };

  /// Takes the run folder and clears its logs. `overloaded` while another program has it, and
  /// `invalid` if it holds something else.
  static Result<std::unique_ptr<Owner>> open(const std::filesystem::path& folder,
                                             const std::string& script, std::string secret,
                                             Duration heartbeat, OnFailure on_failure);
  actor::System& system() { return system_; }

  /// Starts the cluster's agents, once. `programs` is the folder of `teson`, and `python` checks
  /// the GPUs.
  Result<Launched> launch(hosts::HostsWanted wanted, SparePolicy policy,
                          const std::filesystem::path& programs, const std::string& python);
  /// Calls the agents of an allocation, unless it has done so, and returns Launched::address.
  /// `overloaded` while another program is attached.
  Result<std::string> attach(Allocation allocation, const std::string& python);
  /// Lets the agents go, whose procs should have been stopped.
  void detach(const std::string& folder);
  /// `name` is as Procs::pool.
  Result<std::shared_ptr<HostPool>> pool(const std::string& name);

  /// Returns no procs while it waits for a spare host. The caller then tries again.
  Result<Started> spawn(const Procs& wanted);
  /// Links the program's folder to a replicated actor's run, whose job runs beside that proc.
  Result<Output> adopt_run(const std::string& name, const std::filesystem::path& run,
                           std::uint64_t beside);
  void end_output(std::uint64_t number);
  /// Asks the meshes of these procs to end, kills what is left after five seconds, and waits.
  void stop(const std::vector<std::uint64_t>& procs);
  /// Stops all procs in that way, copies their last output, ends the agents that it has
  /// started, and detaches from the others.
  void close(Duration grace);

 private:
  struct Member {
    std::shared_ptr<actor::ProcMesh> mesh;
    std::shared_ptr<HostAgent> agent;  ///< none on this host
    bool has_crashed = false;
  };
  struct Attached {
    job::RunLock lock;
    std::vector<std::pair<actor::Host, actor::Actor<hosts::AllocationMember>>> agents;
  };
  Owner(const std::filesystem::path& folder, std::string secret, Duration heartbeat,
        OnFailure on_failure);
  std::filesystem::path spool_folder() const { return paths_.dir / "spool"; }
  HostPool::Options pool_options(const hosts::HostsWanted& wanted, SparePolicy policy,
                                 const std::string& python) const;
  /// Listens at `wanted`, unless the address so far serves too. The caller locks.
  Result<net::Address> listen(const net::Address& wanted);
  void on_joined(const actor::Host& host);
  void on_host_lost(const std::string& why);
  /// The names of the agents' hosts on which procs live.
  std::set<std::string> occupied_hosts();
  void on_crash(std::uint64_t proc, const std::string& pool);
  /// Works like HostPool::choose. Null stands for this host.
  Result<HostPlaces::Agents> hosts_for(const Procs& wanted);
  Result<actor::ProcMesh> start(const Procs& wanted, const HostPlaces::Agents& agents,
                                actor::ProcOptions options);

  const job::RunPaths paths_;
  const std::string secret_;
  const Duration heartbeat_;
  const OnFailure on_failure_;
  job::RunLock lock_;
  job::OwnedSocketFolder sockets_;
  actor::System system_;

  Mutex mutex_;
  std::optional<net::Address> address_;                     ///< at which it listens for agents
  std::map<std::string, std::shared_ptr<HostPool>> pools_;  ///< by Procs::pool
  std::map<std::string, Attached> attached_;                ///< by folder
  std::multiset<std::string> dismissed_;                    ///< hosts whose leaving is expected
  std::unique_ptr<hosts::Agents> launchers_;
  std::map<std::uint64_t, Member> members_;                                ///< by proc
  std::unique_ptr<OutputRelay> output_ = std::make_unique<OutputRelay>();  ///< none once closed
};

}  // namespace teson::python

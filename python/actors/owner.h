#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "python/actors/output_relay.h"
#include "teson/actor/system.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/job/run_folder.h"

namespace teson::python {

/// Python programs broadcast without waiting, so their mailboxes are larger than the default.
inline constexpr actor::MailboxLimits mailbox_limits{.messages_max = 1 << 20,
                                                     .bytes_max = std::size_t{8} << 30};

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
    std::map<std::string, std::string> environment;
  };

  /// Takes the run folder and clears its logs. `overloaded` while another program has it, and
  /// `invalid` if it holds something else.
  static Result<std::unique_ptr<Owner>> open(const std::filesystem::path& folder,
                                             const std::string& script, std::string secret,
                                             OnFailure on_failure);
  actor::System& system() { return system_; }

  /// Starts the cluster's agents, once, and returns how many hosts there will be: 0 if neither
  /// `wanted` nor SLURM names any. `programs` is the folder of `teson`.
  Result<int> launch(cluster::HostsWanted wanted, const std::filesystem::path& programs);
  /// Returns whether they have all joined by then.
  Result<bool> wait_for_hosts(Instant until);

  /// Returns the procs' numbers by rank.
  Result<std::vector<std::uint64_t>> spawn(const Procs& wanted);
  /// Asks the meshes of these procs to end, kills what is left after five seconds, and waits.
  void stop(const std::vector<std::uint64_t>& procs);
  /// Stops all procs in that way, copies their last output, and ends the agents.
  void close(Duration grace);

 private:
  struct Agent {
    actor::Host host;
    actor::Actor<cluster::HostFiles> files;
  };
  struct Member {
    std::shared_ptr<actor::ProcMesh> mesh;
    std::shared_ptr<Agent> agent;  ///< none on this host
  };
  Owner(const std::filesystem::path& folder, std::string secret, OnFailure on_failure);
  std::filesystem::path spool_folder() const { return paths_.dir / "spool"; }
  void welcome(const actor::Host& host);
  Result<actor::ProcMesh> start(const Procs& wanted, actor::ProcOptions options, bool& is_remote);

  const job::RunPaths paths_;
  const std::string secret_;
  const OnFailure on_failure_;
  job::RunLock lock_;
  job::OwnedSocketFolder sockets_;
  actor::System system_;

  Mutex mutex_;
  int hosts_wanted_ = 0;
  std::optional<Error> hosts_error_;
  std::optional<actor::HostMesh> hosts_;
  std::map<std::string, std::shared_ptr<Agent>> agents_;  ///< by host name
  std::unique_ptr<cluster::Agents> launchers_;
  std::map<std::uint64_t, Member> members_;                                ///< by proc
  std::unique_ptr<OutputRelay> output_ = std::make_unique<OutputRelay>();  ///< none once closed
};

}  // namespace teson::python

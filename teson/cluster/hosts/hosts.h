#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/cluster/hosts/deep_check.h"
#include "teson/cluster/hosts/folder_copies.h"
#include "teson/cluster/hosts/health_watch.h"
#include "teson/cluster/hosts/host_roster.h"
#include "teson/cluster/launchers/agents.h"
#include "teson/cluster/launchers/slurm.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"
#include "teson/net/address.h"

namespace teson::cluster {

class DeepCheckCoordinator;

/// What is done about machines that seem to be sick.
enum class HealthMode : std::uint8_t {
  ignore,   ///< nobody looks
  observe,  ///< what is found, and what would be done, is written down
  act,      ///< others are used before them, and who trains there moves to one that stands by
};

/// The machines of a run, as its command line names them.
struct HostsWanted {
  int count = 0;      ///< to train on; 0: this machine alone. Others that join stand by
  int spares = 0;     ///< such others that SLURM is asked for
  int count_min = 0;  ///< to start on, if the rest are not there; 0: `count`
  /// Reached by ssh. None: SLURM starts the agents, or somebody does (`teson host --join FOLDER`).
  std::vector<std::string> names;
  /// Where agents and workers reach this machine: `tcp:HOST:PORT`, port 0 for a free one. Empty: at
  /// its address in the network of the first name, or of the way out.
  /// With it, no agents are started in a SLURM allocation.
  std::string listen;
  /// SLURM starts agents alone, in a job of theirs: its nodes need not share a folder with this
  /// machine, from which the run is watched.
  bool from_here = false;
  std::string job_mark;  ///< of that job: see SlurmRequest::mark
  bool encrypt = false;  ///< all that machines say to each other
  HealthMode health = HealthMode::act;
  /// What machines have of the run's folder is of earlier runs.
  bool start_anew = false;
  KeptRounding keeps;
  int gpus_per_node = 0;  ///< 0: none are asked for
  std::string interface;  ///< of the network that carries the run's traffic; empty: by the route
  std::vector<std::string> slurm_options;  ///< the site's own, for sbatch or salloc
  Container container;
  bool has_local_agent = false;        ///< this machine is one of those that join at `listen`
  std::vector<std::string> variables;  ///< for the workers, as after --env
  bool is_takeover = false;            ///< their agents have served a controller that was lost
  bool replaces_first_node = false;    ///< their agents have waited for one that never came
  /// They are an actor program's, which starts their agents, and may lend the run its spares.
  bool are_borrowed = false;
  DeepCheck deep_check;

  /// Whether the agents are started in the SLURM job that this process belongs to.
  bool uses_allocation() const;
};

/// `invalid` for what can never work, in words of the command line.
Result<void> check_hosts(const HostsWanted& wanted);

/// Returns the address at which these machines can reach this one.
Result<net::Address> listen_address(const HostsWanted& wanted);

/// What the run of this name asks of SLURM for these machines.
SlurmRequest slurm_request(const HostsWanted& wanted, const std::string& run);

/// Returns one command for each machine that is reached by ssh, or one for all nodes of a SLURM
/// job. The agents read `owner`, "ADDRESS SECRET", from their input, which no other user sees.
/// `programs` is the folder of `teson` on every machine. SLURM is not to allocate `excluded`.
std::vector<AgentCommand> agent_commands(const HostsWanted& wanted, const job::RunPaths& paths,
                                         const std::string& run, const std::string& owner,
                                         const std::filesystem::path& programs,
                                         const std::set<std::string>& excluded = {});

/// The machines of a run as they are: lets host agents in, and has them started. The run's folder
/// is at the same place on all, which need not share it. One thread, the controller's.
class Hosts {
 public:
  /// On any thread.
  struct Events {
    std::function<void(const std::string& line)> say;  ///< for people
    HealthWatch::Sick sick;
    std::function<void(const std::string& host)> recovered;
    /// The host has failed the admission check, and is not used.
    std::function<void(const std::string& host, const std::string& reason)> rejected;
    std::function<void()> cancelled;  ///< somebody has ended the job that the machines were of
    /// The host has failed the deep check, which other hosts pass.
    std::function<void(const std::string& host, const std::string& evidence)> failed_deep_check;
    /// A check that start_deep_check has begun is over.
    std::function<void(const std::string& host)> deep_check_ended;
  };

  /// The system, the folder and the configuration outlive it.
  static Result<std::unique_ptr<Hosts>> open(actor::System& system, const HostsWanted& wanted,
                                             const job::RunFolder& folder,
                                             const job::Config& config,
                                             const std::set<std::string>& excluded, Events events);
  /// Ends the agents that were started for the run.
  ~Hosts();

  /// Where this machine is reached from the others.
  const net::Address& address() const { return address_; }
  /// A free port at that address, for another process of this machine.
  Result<net::Address> free_port() const;
  /// Those to train on, once so many are there; until then `timed_out`, with how many have.
  Result<actor::HostMesh> joined(int count);
  HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy);
  /// The host whose agent is to start the evaluation; unset for the controller itself.
  std::optional<actor::Host> evaluation_host(bool needs_gpu) const;
  /// Checks an admitted host again. Returns false if the host is gone.
  bool start_deep_check(const std::string& host);
  FolderCopies& copies() { return *copies_; }

 private:
  Hosts(actor::System& system, HostsWanted wanted, std::filesystem::path address_file)
      : system_(system), wanted_(std::move(wanted)), address_file_(std::move(address_file)) {}

  /// Opens the health checks, and returns what to do with a host that has joined.
  std::function<void(const actor::Host&)> open_checks(const job::RunFolder& folder,
                                                      const job::Config& config,
                                                      const net::Address& address,
                                                      const Events& events);

  actor::System& system_;
  const HostsWanted wanted_;
  const std::filesystem::path address_file_;
  net::Address address_;
  std::shared_ptr<HostRoster> roster_;
  std::shared_ptr<FolderCopies> copies_;
  std::shared_ptr<DeepCheckCoordinator> deep_checks_;  ///< none without a deep check
  std::function<void(const std::string& host)> deep_check_ended_;
  std::shared_ptr<HealthWatch> watch_;  ///< none: HealthMode::ignore
  std::unique_ptr<Agents> agents_;
};

}  // namespace teson::cluster

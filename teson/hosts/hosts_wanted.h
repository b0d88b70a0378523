#pragma once

#include <cstdint>
#include <filesystem>
#include <set>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/hosts/health/deep_check.h"
#include "teson/hosts/launchers/agents.h"
#include "teson/hosts/launchers/slurm/slurm.h"
#include "teson/job/run_folder.h"
#include "teson/net/address.h"

namespace teson::cluster {

/// What is done about machines that seem to be sick.
enum class HealthMode : std::uint8_t {
  ignore,   ///< nobody looks
  observe,  ///< what is found, and what would be done, is written down
  act,      ///< others are used before them, and who trains there moves to one that stands by
};

/// The choices that the user has left open. A run that is found on the machines keeps its own.
struct KeptRounding {
  bool compute = true;        ///< train.compute was "auto"
  bool fused_kernels = true;  ///< train.fused_kernels was not given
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

}  // namespace teson::cluster

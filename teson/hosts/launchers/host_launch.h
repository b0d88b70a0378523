#pragma once

#include <filesystem>
#include <set>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/job/run_folder.h"
#include "teson/net/address.h"

// How the hosts that a command line asks for get their agents: by ssh, or from a scheduler.
namespace teson::hosts {

/// Whether the agents are started in the allocation that this process belongs to.
bool uses_allocation(const HostsWanted& wanted);

/// The scheduler to which the run is to be submitted as a batch job. Null if hosts are named, or if
/// this process is in an allocation already.
const Launcher* submits_to(const HostsWanted& wanted);

/// The scheduler that has allocated the hosts, and may drain them. Null if there is none.
const Launcher* scheduler_of(const HostsWanted& wanted);

/// `invalid` for what can never work, in words of the command line.
Result<void> check_hosts(const HostsWanted& wanted);

/// Returns the address at which these machines can reach this one.
Result<net::Address> listen_address(const HostsWanted& wanted);

/// Returns one command for each machine that is reached by ssh, or one for all nodes of a SLURM
/// job. The agents read `owner`, "ADDRESS SECRET", from their input, which no other user sees.
/// `programs` is the folder of `teson` on every machine. SLURM is not to allocate `excluded`.
std::vector<AgentCommand> agent_commands(const HostsWanted& wanted, const job::RunPaths& paths,
                                         const std::string& run, const std::string& owner,
                                         const std::filesystem::path& programs,
                                         const std::set<std::string>& excluded = {});

}  // namespace teson::hosts

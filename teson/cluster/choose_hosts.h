#pragma once

#include "teson/base/error.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/cluster/session.h"
#include "teson/job/config.h"

namespace teson::cluster {

/// The hosts that the command line names, or else all nodes of this process's SLURM job.
/// Raises cluster.replicas so that every host, and every GPU, has a worker.
Result<HostsWanted> choose_hosts(const SessionOptions& options, job::Config& config);

/// Whether the run is to be submitted with sbatch: no hosts are named, and this is in no job.
bool is_for_slurm(const HostsWanted& hosts);

}  // namespace teson::cluster

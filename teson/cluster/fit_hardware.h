#pragma once

#include <stop_token>

#include "teson/base/error.h"
#include "teson/cluster/control/size_endpoint.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/job/config.h"

namespace teson::cluster {

/// A run keeps the engine, the device and the precision that it began with, since others round
/// differently.
void keep_arithmetic(job::Config& config, bool start_anew);

/// Settles what depends on the hardware, and refuses a job that does not fit its memory. A Python
/// model is checked later, against the capacity that this leaves in `check`.
Result<void> fit_hardware(job::Config& config, HostsWanted& hosts, GpuCheck& check);

/// Checks the memory of a job whose hardware and train.recompute are settled at another size.
SizeCheck size_check(const job::Config& config, const HostsWanted& hosts, GpuCheck check,
                     const std::stop_token& stop);

/// Refuses a --min-nodes on which the job could not start; with `check`, also for lack of memory.
Result<void> check_min_nodes(const job::Config& config, const HostsWanted& hosts,
                             const SizeCheck& check = {});

}  // namespace teson::cluster

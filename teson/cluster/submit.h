#pragma once

#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/cluster/pretrained.h"
#include "teson/cluster/session.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {

/// Prints what would be submitted or started. It downloads and writes nothing, so the shape of a
/// base model is not known.
Result<ExitStatus> print_dry_run(const HostsWanted& hosts, const job::Config& config,
                                 const SessionOptions& options, const std::stop_token& stop);

/// Submits the run with sbatch, or attaches to its job, and follows it to its end. Unset if the run
/// has nothing left to do.
Result<std::optional<ExitStatus>> train_by_slurm(
    const HostsWanted& hosts, const job::Config& config, const SessionOptions& options,
    const job::RunFolderOptions& folder_options, const GpuCheck& check,
    const Pretrained& pretrained, const std::stop_token& stop);

/// The same with a Kubernetes Job. The run's folder is in the cluster, so only the configuration is
/// checked here.
Result<ExitStatus> train_by_kubernetes(job::Config config, const SessionOptions& options,
                                       const std::stop_token& stop);

}  // namespace teson::cluster

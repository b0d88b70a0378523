#pragma once

#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/controller/session/session.h"

namespace teson::cluster {

/// Gives the pods the variables of --env, and their digest. `digest` covers the rest of what they
/// run. Manifests that are printed get no value that may be a secret.
void complete_pods(PodsWanted& pods, const std::vector<std::string>& variables,
                   std::uint64_t digest, bool is_printed);

/// Prints what would be submitted or started. It downloads and writes nothing, so the shape of a
/// base model is not known.
Result<ExitStatus> print_dry_run(const job::Config& given, const SessionOptions& options,
                                 const std::stop_token& stop);

/// Submits the run with sbatch, or attaches to its job, and follows it to its end. Unset if the run
/// has nothing left to do.
Result<std::optional<ExitStatus>> train_by_slurm(const job::Config& given,
                                                 const SessionOptions& options,
                                                 const std::stop_token& stop);

/// The same with a Kubernetes Job. The run's folder is in the cluster, so only the configuration is
/// checked here.
Result<ExitStatus> train_by_kubernetes(const job::Config& given, const SessionOptions& options,
                                       const std::stop_token& stop);

}  // namespace teson::cluster

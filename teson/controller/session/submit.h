#pragma once

#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/controller/session/session.h"

namespace teson::controller {

/// Prints what would be submitted or started. It downloads and writes nothing, so the shape of a
/// base model is not known.
Result<hosts::ExitStatus> print_dry_run(const job::Config& given, const SessionOptions& options,
                                        const std::stop_token& stop);

/// Submits the run as a batch job, or attaches to its job, and follows it to its end. Unset if the
/// run has nothing left to do.
Result<std::optional<hosts::ExitStatus>> train_as_batch_job(const hosts::Launcher& launcher,
                                                            const job::Config& given,
                                                            const SessionOptions& options,
                                                            const std::stop_token& stop);

/// The same with SessionOptions::on. The run's folder is in the cluster, so only the configuration
/// is checked here.
Result<hosts::ExitStatus> train_in_cluster(const job::Config& given, const SessionOptions& options,
                                           const std::stop_token& stop);

}  // namespace teson::controller

#pragma once

// The number of replicas that `teson scale` has set, kept in the run's folder for later sessions.

#include <optional>

#include "teson/base/error.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {

/// `configured` is the session's cluster.replicas. The file is removed if the two are equal.
Result<void> save_size(const job::RunPaths& paths, int replicas, int configured);

/// Returns nothing if no size was saved, or if cluster.replicas has been changed since.
std::optional<int> saved_size(const job::RunPaths& paths, int configured);

}  // namespace teson::cluster

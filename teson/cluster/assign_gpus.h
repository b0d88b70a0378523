#pragma once

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::cluster {

struct GpuRequest {
  int nodes = 1;
  int gpus_per_node = 0;
  bool keeps_replicas = false;  ///< the command line has set cluster.replicas
};

/// Makes a job train on these GPUs, with one worker for each unless it keeps its replicas. It is
/// `invalid` if the job cannot use GPUs, or if workers would have to share one.
Result<job::Config> assign_gpus(job::Config config, const GpuRequest& request);

}  // namespace teson::cluster

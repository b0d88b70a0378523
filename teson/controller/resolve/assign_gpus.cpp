#include <fmt/format.h>

#include "teson/base/ceil_div.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/internal/steps.h"

namespace teson::controller {

Result<job::Config> assign_gpus(job::Config config, const GpuRequest& request) {
  if (config.train.device == job::DeviceKind::cpu) {
    return fail(
        ErrorKind::invalid,
        "the job asks for GPUs, but it has train.device = \"cpu\" or began on CPUs. Ask for "
        "none, or --set train.device=cuda");
  }
  config.train.device = job::DeviceKind::cuda;
  if (!recovery_policy(config).owns_ranks)
    return config;  // its one worker on a node starts all ranks there
  auto& cluster = config.cluster;
  const int nodes = request.nodes;
  const int gpus = nodes * request.gpus_per_node;
  const int workers = cluster.workers_per_replica();
  const bool is_split = cluster.workers_per_lane() > 1;
  if (!request.keeps_replicas) {
    if (gpus % workers != 0) {
      return fail(ErrorKind::invalid,
                  "{} GPUs cannot be divided into replicas of {} = {}; "
                  "change that, --nodes or --gpus-per-node",
                  gpus, is_split ? "shards × tensor × context × pipeline" : "cluster.shards",
                  workers);
    }
    cluster.replicas = gpus / workers;
  }
  // A replica stays on one node, unless there are more nodes than replicas.
  const int together = cluster.replicas >= nodes ? workers : cluster.tensor_parallel;
  const int busiest = ceil_div(cluster.workers() / together, nodes) * together;
  if (request.gpus_per_node % cluster.tensor_parallel != 0 && busiest > request.gpus_per_node) {
    return fail(ErrorKind::invalid,
                "cluster.tensor_parallel: its ranks share a node, so expected a "
                "divisor of a node's {} GPUs, found {}",
                request.gpus_per_node, cluster.tensor_parallel);
  }
  if (busiest > request.gpus_per_node) {
    return fail(ErrorKind::invalid,
                "{} replicas of {} {} put {} workers on a node with {} GPUs; lower "
                "cluster.replicas or cluster.shards, or add nodes",
                cluster.replicas, workers, is_split ? "workers" : "shards", busiest,
                request.gpus_per_node);
  }
  TESON_TRY_VOID(job::validate_config(config, fmt::format("the job on {} GPUs", gpus)));
  return config;
}

}  // namespace teson::controller

#include "teson/cluster/assign_gpus.h"

#include <cstdint>

#include <fmt/format.h>

namespace teson::cluster {

Result<job::Config> assign_gpus(job::Config config, const GpuRequest& request) {
  if (config.train.device == job::DeviceKind::cpu) {
    return fail(
        ErrorKind::invalid,
        "the job asks for GPUs, but it has train.device = \"cpu\" or began on CPUs. Ask for "
        "none, or --set train.device=cuda");
  }
  config.train.device = job::DeviceKind::cuda;
  auto& cluster = config.cluster;
  const int nodes = request.nodes;
  const int gpus = nodes * request.gpus_per_node;
  if (!request.keeps_replicas) {
    if (gpus % cluster.shards != 0) {
      return fail(ErrorKind::invalid,
                  fmt::format("{} GPUs cannot be divided into replicas of cluster.shards = {}; "
                              "change that, --nodes or --gpus-per-node",
                              gpus, cluster.shards));
    }
    cluster.replicas = gpus / cluster.shards;
  }
  // A replica stays on one node, unless there are more nodes than replicas.
  const int busiest = cluster.replicas >= nodes
                          ? (cluster.replicas + nodes - 1) / nodes * cluster.shards
                          : (cluster.replicas * cluster.shards + nodes - 1) / nodes;
  if (busiest > request.gpus_per_node) {
    return fail(ErrorKind::invalid,
                fmt::format("{} replicas of {} shards put {} workers on a node with {} GPUs; lower "
                            "cluster.replicas or cluster.shards, or add nodes",
                            cluster.replicas, cluster.shards, busiest, request.gpus_per_node));
  }
  TESON_TRY_VOID(job::parse_config(job::to_toml(config), fmt::format("the job on {} GPUs", gpus)));
  return config;
}

}  // namespace teson::cluster

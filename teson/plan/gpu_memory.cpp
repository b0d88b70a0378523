#include "teson/plan/gpu_memory.h"

#include "teson/job/model_kind.h"
#include "teson/plan/device.h"
#include "teson/plan/device_buffers.h"
#include "teson/plan/lane_sums.h"

namespace teson::plan {
namespace {

// Counts everything on the device except the pass.
Memory gpu_state(const job::Config& config, const Model& model, const Placement& placement) {
  const std::int64_t parameters = model.trained;
  const Mesh mesh(config, placement);
  const bool eager = !model.has_hooks && config.train.engine == job::EngineKind::eager;
  const bool bf16 = weight_bytes(config, model) < master_bytes;
  const std::int64_t whole = master_bytes * parameters, shard = whole / mesh.shards;
  const std::int64_t bf16_copy = bf16 ? 2 * parameters : 0;
  Memory memory{.weights = shard, .gradients = lane_sums(mesh) * shard, .optimizer = 2 * shard};
  if (eager) memory.gradients += bf16_copy;
  if (eager || !placement.weights || mesh.shards == 1) {
    // Unsharded fp32 weights contain the master shard.
    memory.weights = bf16 ? shard + bf16_copy : whole;
  }
  memory.weights += frozen_bytes(config, model, placement);
  if (mesh.shards > 1 && (eager || config.batch.microbatches > 1)) memory.gradients += whole;
  const std::int64_t one_block = workspace_elements(1);
  const int receivers = (mesh.shards > 1 ? 1 : 0) + (mesh.replicas > 1 ? 1 : 0);
  memory.buffers = 8 * (workspace_elements(parameters) + one_block) +
                   receivers * master_bytes * receive_elements(parameters);
  return memory;
}

// For each channel, NCCL allocates 12 MiB per peer on the node (transport/p2p.cc) and 4 MiB for the
// whole network (transport/net.cc). Its all-gather's ring and NVLS take less than two more peers.
std::int64_t nccl_bytes(const job::ClusterSection& cluster, const Mesh& mesh) {
  std::int64_t mebibytes = 0;
  const auto add = [&](int ranks, int stride, int peers_max = gpus_per_node) {
    const int local = std::clamp(gpus_per_node / stride, 1, ranks);
    mebibytes += 12 * std::min(local - 1, peers_max) + (local < ranks ? 4 : 0);
  };
  const int tensor = cluster.tensor_parallel, stages = cluster.pipeline_parallel;
  add(tensor, 1);
  add(cluster.context_parallel, tensor);
  add(mesh.shards, tensor);
  if (cluster.moves_tokens()) add(mesh.shards, tensor);
  add(stages, tensor * mesh.shards, 2);
  add(mesh.replicas, tensor * mesh.shards * stages);
  if (mesh.shards > 2) mebibytes += 24;
  return nccl_channels_max * mebibytes << 20;
}

}  // namespace

GpuMemory gpu_memory_of(const job::Config& config, const Placement& placement,
                        PassMemoryCache& passes, double capacity) {
  const Mesh mesh(config, placement);
  const PassMemory& pass = passes.of(config);
  const Model& model = passes.model(config);
  const std::int64_t shard = master_bytes * model.trained / mesh.shards;
  const std::int64_t taken_over = shard * (lane_sums_in_recovery(config, mesh) - lane_sums(mesh));
  GpuMemory memory{.device = gpu_state(config, model, placement),
                   .survivors = planned_survivors(config, mesh),
                   .evaluation = config.train.evaluate_batches > 0 ? pass.evaluation : 0,
                   .nccl = nccl_bytes(config.cluster, mesh),
                   .host_program = program_resident_bytes(model),
                   .host_checkpoint = 3 * shard,
                   .capacity = capacity};
  const auto choose = [&](job::Recompute recompute) {
    const auto& bytes = pass.with(recompute);
    memory.recompute = recompute;
    memory.device.activations = mesh.shards == 1    ? bytes.local
                                : placement.weights ? bytes.sharded
                                                    : bytes.resident;
    memory.recovery_peak = memory.device.total() + taken_over;
  };
  choose(config.train.recompute.value_or(job::Recompute::selective));
  if (!memory.fits() && !config.train.recompute &&
      job::supports(config, job::Feature::full_recompute))
    choose(job::Recompute::full);
  return memory;
}

}  // namespace teson::plan

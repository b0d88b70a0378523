#include "teson/plan/plan.h"

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>

#include "teson/job/model_kind.h"
#include "teson/plan/blocks.h"
#include "teson/plan/experts.h"
#include "teson/plan/model_parallel.h"

namespace teson::plan {
namespace {

constexpr double fp32_bytes = 4;
// AdamW reads weight, gradient and both moments, and writes all but the gradient.
constexpr double update_bytes = 7 * fp32_bytes;
// On a GPU, with the gradient norm and the digests (engine/device/device_arrays.cpp).
constexpr double fused_update_bytes = 38, unfused_update_bytes = 253;

// The fixed costs of a collective. A CPU's launch is measured, as the CPU time that one more
// bucket takes over TCP. The others are assumed.
constexpr double cpu_latency_s = 200e-6, cpu_launch_s = 100e-6;
constexpr double node_latency_s = 15e-6, network_latency_s = 50e-6, gpu_launch_s = 5e-6;
// Bytes per second between a GPU and pinned memory. Assumed: PCIe 4.0 x16, or half of 5.0.
constexpr double host_copy_rate = 25e9;

double peak_flops(const job::Config& config, const Device& device) {
  const bool is_bf16 = config.train.compute == job::Compute::bf16;
  return is_bf16 ? device.bf16_operations : device.fp32_operations;
}

double flop_seconds(const job::Config& config, const Device& device) {
  return 1 / (reached_operations * peak_flops(config, device));
}

struct ComputeTime {
  double all_s, recompute_s;
  double backward_s;  ///< of one microbatch
};

ComputeTime compute_time(const job::Config& config, const Model& model, const Device& device,
                         const Mesh& mesh) {
  const auto& batch = config.batch;
  const double tokens = static_cast<double>(mesh.waves) * batch.microbatches * batch.sequences *
                        batch.sequence_length;
  const double token_s = flop_seconds(config, device);
  const Operations& operations = model.operations;
  const double again = recomputed_share(config, model.parameters) * operations.blocks;
  const double updated = static_cast<double>(model.trained) / mesh.shards;
  return {tokens * token_s * (operations.total() + again) +
              update_bytes * updated / device.memory_bytes,
          tokens * token_s * again,
          static_cast<double>(batch.sequences) * batch.sequence_length * token_s *
              (operations.backward + again)};
}

// From the counts of a dry run. Each wave's gradient is also received and added. In bf16 it is
// received, widened and added, which takes four more bytes.
ComputeTime counted_time(const job::Config& config, const Model& model, const Device& device,
                         const Mesh& mesh, const PassWork& work, const PassWork& selective) {
  const double pass_s = seconds_of(work, device, peak_flops(config, device));
  const double again_s = pass_s - seconds_of(selective, device, peak_flops(config, device));
  const double passes = static_cast<double>(mesh.waves) * config.batch.microbatches;
  const double update = config.train.fuses() ? fused_update_bytes : unfused_update_bytes;
  const double sums =
      fp32_bytes * mesh.waves * static_cast<double>(2 * model.trained + work.bf16_gradients);
  const double bytes =
      update / mesh.shards * static_cast<double>(model.trained) + (mesh.shards > 1 ? sums : 0);
  return {passes * pass_s + bytes / device.memory_rate(), passes * again_s,
          (2 * pass_s + again_s) / 3};
}

// How much of the all-reduce across replicas the last backward pass can hide. The gradient of the
// first bucket is final only at its end.
double overlapped_s(double all_reduce_s, const Model& model, const ComputeTime& compute) {
  const double last = static_cast<double>(model.buckets.first()) /
                      static_cast<double>(std::max<std::int64_t>(model.trained, 1));
  return std::min(all_reduce_s * std::max(0.0, 1 - last), compute.backward_s);
}

// Of what all have, each of `workers` gets its part from the others, or sends it to them.
double to_others(double bytes, int workers) {
  return bytes * (workers - 1) / workers;
}

// Bytes that a worker sends in a step.
struct Traffic {
  double beside_passes = 0;
  double alone = 0;  ///< while nothing is computed
};

// The bytes of frozen weights that a step all-gathers.
Traffic frozen_gathers(const job::Config& config, const Model& model, const Placement& placement,
                       const Mesh& mesh) {
  if (!placement.weights) return {};
  const auto bytes =
      static_cast<double>(compute_bytes(config) * mesh.waves * config.batch.microbatches);
  return {.beside_passes = bytes * static_cast<double>(model.frozen_buckets.fetched),
          .alone = bytes * static_cast<double>(model.frozen_buckets.first())};
}

// On CPUs, the model is one bucket below ZeRO-2.
Buckets cpu_buckets(const Model& model, const Placement& placement) {
  return placement.gradients ? model.buckets : Buckets{.parameters = {model.trained}};
}

std::int64_t bucket_count(const Buckets& trained, const Model& model, const Placement& placement) {
  return std::ssize(trained.parameters) +
         (placement.weights ? std::ssize(model.frozen_buckets.parameters) : 0);
}

// Within a replica whose workers have no memory in common.
Traffic traffic_within(const job::Config& config, const Model& model, const Placement& placement,
                       const Mesh& mesh) {
  const Buckets buckets = cpu_buckets(model, placement);
  const double whole = fp32_bytes * static_cast<double>(buckets.total());
  const std::int64_t first_bucket = buckets.first();
  const double first = fp32_bytes * static_cast<double>(first_bucket);
  const auto& batch = config.batch;
  // Of a table that is only looked up, the rows of a pass and of a lane, if they are few.
  const auto sent_of_first = [&](int passes) {
    const std::int64_t rows =
        std::int64_t{mesh.shards} * passes * batch.sequences * batch.sequence_length;
    const bool alone = !model.tied_head && first_bucket == model.vocabulary * model.dimension;
    return alone && 2 * rows <= model.vocabulary
               ? fp32_bytes * static_cast<double>(rows * model.dimension)
               : first;
  };
  Traffic sent;
  // Gradients to those who have their part of the sum. The embedding's is whole at a pass's end.
  sent.alone = mesh.waves * to_others(sent_of_first(batch.microbatches), mesh.shards);
  sent.beside_passes = mesh.waves * to_others(whole - first, mesh.shards);
  if (!placement.gradients) {
    sent.alone += to_others(whole, mesh.shards);  // weights, after the update
    return sent;
  }
  // Weights: for each pass, or once after an update.
  const bool again = placement.weights || sent_of_first(1) < first;
  const double passes = static_cast<double>(mesh.waves) * batch.microbatches;
  const double width = static_cast<double>(weight_bytes(config, model)) / fp32_bytes;
  const double later =
      placement.weights ? fp32_bytes * static_cast<double>(buckets.fetched) : whole - first;
  sent.alone += (again ? passes : 1) * to_others(width * sent_of_first(1), mesh.shards);
  sent.beside_passes += (placement.weights ? passes : 1) * to_others(width * later, mesh.shards);
  const Traffic frozen = frozen_gathers(config, model, placement, mesh);
  sent.alone += to_others(frozen.alone, mesh.shards);
  sent.beside_passes += to_others(frozen.beside_passes, mesh.shards);
  return sent;
}

// Between replicas, the same part at each: a sum for every node of the lane tree, then the total.
double bytes_between(const Model& model, const Mesh& mesh) {
  const double share = fp32_bytes * static_cast<double>(model.trained) / mesh.shards;
  const int nodes = std::popcount(static_cast<unsigned>(mesh.waves));
  return (nodes + 1) * to_others(share, mesh.replicas);
}

WorkerSpeed cpu_speed(const job::Config& config, const Device& device) {
  return {.flop_s = flop_seconds(config, device),
          .byte_s = to_others(8 / device.link_bits, config.cluster.sharding_degree()),
          .latency_s = cpu_latency_s,
          .launch_s = cpu_launch_s};
}

// The parts of a collective's size that a GPU sends. It has a stage within the node, and one among
// equal local ranks of different nodes.
struct GpuRoute {
  double inside, outside;
  bool one_node;  ///< holds the whole job
  int per_node;
};

GpuRoute gpu_route(const job::ClusterSection& cluster, const Mesh& mesh, int machines) {
  const int workers = cluster.workers();
  const int per_node = std::min(gpus_per_node, (workers + machines - 1) / machines);
  const auto peers = static_cast<unsigned>(std::max(1, per_node / cluster.tensor_parallel));
  const int local = std::min(mesh.shards, static_cast<int>(std::bit_floor(peers)));
  return {to_others(1, local), to_others(1.0 / local, mesh.shards / local), workers == per_node,
          per_node};
}

WorkerSpeed gpu_speed(const job::Config& config, const Device& device, const GpuRoute& route) {
  return {.flop_s = flop_seconds(config, device),
          .byte_s = route.inside / device.node_rate() + route.outside / device.network_rate(),
          .latency_s = node_latency_s + (route.outside > 0 ? network_latency_s : 0),
          .launch_s = gpu_launch_s,
          .on_device = true};
}

// In 1F1B, each wave leaves a stage idle for one microbatch of every other stage.
WorkerPlan with_model_parallelism(WorkerPlan worker, const job::Config& config, const Model& whole,
                                  const Device& device, int ranks_per_node) {
  const double passes =
      static_cast<double>(Mesh(config, worker.placement).waves) * config.batch.microbatches;
  const ActivationTraffic traffic = activation_traffic(whole, config, device, ranks_per_node);
  worker.activation_bytes = static_cast<std::int64_t>(passes * traffic.bytes);
  worker.sent_bytes += worker.activation_bytes;
  if (device.is_gpu())
    worker.intra_node_bytes += static_cast<std::int64_t>(passes * traffic.intra_node_bytes);
  worker.exposed_communication_s += passes * traffic.seconds;
  worker.bubble_s = (worker.compute_s + passes * traffic.seconds) *
                    (config.cluster.pipeline_parallel - 1) / config.batch.microbatches;
  return worker;
}

WorkerPlan with_experts(WorkerPlan worker, const job::Config& config, const Model& model,
                        const Device& device, int ranks_per_node) {
  if (worker.work) return worker;  // A dry run has counted them.
  const ExpertCost cost =
      expert_cost(config, model, device, Mesh(config, worker.placement).waves, ranks_per_node);
  const double again_s = cost.recomputed_flops * flop_seconds(config, device);
  worker.all_to_all_bytes = static_cast<std::int64_t>(cost.token_bytes);
  worker.sent_bytes += static_cast<std::int64_t>(cost.token_bytes + cost.weight_bytes);
  if (device.is_gpu()) worker.intra_node_bytes += static_cast<std::int64_t>(cost.intra_node_bytes);
  worker.exposed_communication_s += cost.exposed_s;
  worker.recompute_s += again_s;
  worker.compute_s += again_s + cost.gradient_bytes / device.memory_bytes;
  return worker;
}

WorkerPlan plan_cpu_worker(job::Config config, PassMemoryCache& passes, const Device& device,
                           const Placement& placement, bool near) {
  config.train.recompute = choose_recompute(
      config, placement, passes, near,
      config.train.memory_budget.value_or(std::numeric_limits<double>::infinity()));
  const Model& model = passes.model(config);
  const Mesh mesh(config, placement);
  Traffic sent = near ? Traffic() : traffic_within(config, model, placement, mesh);
  sent.alone += bytes_between(model, mesh);
  const ComputeTime compute = compute_time(config, model, device, mesh);
  const bool overlaps =
      mesh.shards == 1 ? job::supports(config, job::Feature::overlap) : placement.gradients;
  const double all_reduce_s = 8 * bytes_between(model, mesh) / device.link_bits;
  const double hidden_s = overlaps ? overlapped_s(all_reduce_s, model, compute) : 0;
  const double beside_s = 8 * sent.beside_passes / device.link_bits + hidden_s;
  double exposed_s =
      8 * sent.alone / device.link_bits - hidden_s + std::max(0.0, beside_s - compute.all_s);
  std::optional<BucketCost> cost;
  if (!near && placement.gradients) {
    cost = BucketModel(config, model, placement, cpu_speed(config, device))
               .cost(BucketSizes::of(config));
    // The closed form counts that both kinds of traffic share the link.
    exposed_s = std::max(exposed_s, cost->exposed_s + all_reduce_s - hidden_s);
  }
  const WorkerPlan worker{.placement = placement,
                          .recompute = *config.train.recompute,
                          .memory = memory_of(config, placement, passes, near),
                          .buckets = bucket_count(cpu_buckets(model, placement), model, placement),
                          .sizes = BucketSizes::of(config),
                          .bucket_cost = cost,
                          .sent_bytes = static_cast<std::int64_t>(sent.beside_passes + sent.alone),
                          .compute_s = compute.all_s,
                          .recompute_s = compute.recompute_s,
                          .exposed_communication_s = exposed_s};
  const int per_node = near ? config.cluster.workers_per_replica() : config.cluster.tensor_parallel;
  return with_model_parallelism(with_experts(worker, config, model, device, per_node), config,
                                passes.model(), device, per_node);
}

// The full size of what a replica's GPUs all-gather and reduce-scatter in a step.
double gpu_collectives(const job::Config& config, const Model& model, const Placement& placement,
                       const Mesh& mesh) {
  const Buckets& buckets = model.buckets;
  const auto fetched =
      static_cast<double>(placement.weights ? buckets.first() + buckets.fetched : model.trained);
  const double gathers =
      placement.weights ? static_cast<double>(mesh.waves) * config.batch.microbatches : 1;
  const Traffic frozen = frozen_gathers(config, model, placement, mesh);
  return gathers * static_cast<double>(weight_bytes(config, model)) * fetched +
         mesh.waves * fp32_bytes * static_cast<double>(buckets.total()) + frozen.beside_passes +
         frozen.alone;
}

WorkerPlan plan_gpu_worker(job::Config config, PassMemoryCache& passes, const Device& device,
                           const Placement& placement, int machines) {
  const GpuMemory memory = gpu_memory_of(
      config, placement, passes, config.train.memory_budget.value_or(device.capacity_bytes));
  config.train.recompute = memory.recompute;
  const Model& model = passes.model(config);
  const Mesh mesh(config, placement);
  const GpuRoute route = gpu_route(config.cluster, mesh, machines);
  const auto [inside, outside, one_node, per_node] = route;
  const WorkerSpeed speed = gpu_speed(config, device, route);
  const double size = gpu_collectives(config, model, placement, mesh);
  const double all_reduce = bytes_between(model, mesh);
  const double all_reduce_s = all_reduce / (one_node ? device.node_rate() : device.network_rate());
  const PassMemory& pass = passes.of(config);
  const std::optional<PassWork>& work = pass.with(memory.recompute).work;
  const ComputeTime compute =
      work ? counted_time(config, model, device, mesh, *work, pass.selective.work.value_or(*work))
           : compute_time(config, model, device, mesh);
  const bool overlaps = mesh.shards * config.cluster.workers_per_lane() == 1 && !model.has_hooks &&
                        !memory.reduces_in_place && job::supports(config, job::Feature::overlap);
  const double hidden_s = overlaps ? overlapped_s(all_reduce_s, model, compute) : 0;
  std::optional<BucketCost> cost;
  // Under ZeRO-1, an eager pass lies between its all-gathers and its reduce-scatters.
  if (mesh.shards > 1 &&
      (model.has_hooks ? placement.gradients : config.train.engine != job::EngineKind::eager))
    cost = BucketModel(config, model, placement, speed).cost(BucketSizes::of(config));
  // Only the first stage of a reduce-scatter carries bf16.
  const double spared = work ? 2 * mesh.waves * static_cast<double>(work->bf16_gradients) : 0;
  const double within = inside * (size - spared),
               between = outside * (inside > 0 ? size : size - spared);
  const WorkerPlan worker{
      .placement = placement,
      .recompute = memory.recompute,
      .memory = memory.device,
      .gpu = memory,
      .work = work,
      .buckets = mesh.shards == 1 ? 1 : bucket_count(model.buckets, model, placement),
      .sizes = BucketSizes::of(config),
      .bucket_cost = cost,
      .sent_bytes = static_cast<std::int64_t>(within + between + all_reduce),
      .intra_node_bytes = static_cast<std::int64_t>(within + (one_node ? all_reduce : 0)),
      .compute_s = compute.all_s,
      .recompute_s = compute.recompute_s,
      .exposed_communication_s =
          all_reduce_s - hidden_s + (cost ? cost->exposed_s : speed.byte_s * size),
      .offload_s = 2 * static_cast<double>(memory.offloaded_bytes) / host_copy_rate};
  return with_model_parallelism(with_experts(worker, config, model, device, per_node), config,
                                passes.model(), device, per_node);
}

WorkerPlan plan_placed_worker(job::Config config, PassMemoryCache& passes, const Device& device,
                              const Placement& placement, int machines) {
  const auto plan_with = [&](const job::Config& tried) {
    return device.is_gpu()
               ? plan_gpu_worker(tried, passes, device, placement, machines)
               : plan_cpu_worker(tried, passes, device, placement, is_near(tried, machines));
  };
  const auto spare_bytes = [&](const WorkerPlan& worker) {
    if (const auto& gpu = worker.gpu)
      return gpu->usable() - static_cast<double>(gpu->recovery_peak);
    return config.train.memory_budget.value_or(std::numeric_limits<double>::infinity()) -
           static_cast<double>(worker.memory.total());
  };
  const WorkerPlan given = plan_with(config);
  if (!given.bucket_cost || spare_bytes(given) < 0) return given;
  config.train.recompute = given.recompute;
  const WorkerSpeed speed =
      device.is_gpu()
          ? gpu_speed(config, device, gpu_route(config.cluster, Mesh(config, placement), machines))
          : cpu_speed(config, device);
  // Without activations, the limit is the same with and without a dry run.
  const auto state_bytes = static_cast<double>(given.memory.total() - given.memory.activations);
  const double extra_bytes = std::min(spare_bytes(given), automatic_memory_share * state_bytes);
  const BucketSizes sizes =
      BucketModel(config, passes.model(config), placement, speed).choose(extra_bytes);
  if (sizes == given.sizes) return given;
  // The cost model knows nothing of activations or of gaps in an arena.
  const WorkerPlan chosen = plan_with(sizes.applied_to(config));
  const bool displaces =
      chosen.gpu && (chosen.gpu->device.gradients < given.gpu->device.gradients ||
                     (given.gpu->evaluation_fits() && !chosen.gpu->evaluation_fits()));
  return spare_bytes(chosen) >= 0 && !displaces ? chosen : given;
}

// One worker's share of the hardware, with what the job says about it.
Device as_configured(Device device, const job::Config& config) {
  if (!device.is_gpu()) {
    for (double* speed : {&device.fp32_operations, &device.bf16_operations, &device.memory_bytes})
      *speed *= config.train.threads;
  }
  if (const auto peak = config.train.peak_tflops)
    device.fp32_operations = device.bf16_operations = 1e12 * *peak;
  if (const auto link = config.cluster.link_gbps) device.link_bits = 1e9 * *link;
  return device;
}

ReplicaLoss plan_loss(const Plan& plan, PassMemoryCache& passes, int machines) {
  const job::ClusterSection& cluster = plan.config.cluster;
  const Placement& placement = plan.worker.placement;
  const auto& gpu = plan.worker.gpu;
  const int hosts =
      gpu ? std::max(machines, (cluster.workers() - 1) / gpus_per_node + 1) : machines;
  job::Config fewer = plan.worker.sizes.applied_to(plan.config);
  fewer.train.recompute = plan.worker.recompute;
  --fewer.cluster.replicas;
  // The survivors stay where they are.
  const int hosts_left = (hosts * fewer.cluster.replicas - 1) / cluster.replicas + 1;
  const double step_s =
      (gpu ? plan_gpu_worker(fewer, passes, plan.device, placement, hosts_left)
           : plan_cpu_worker(fewer, passes, plan.device, placement, is_near(plan.config, machines)))
          .step_s();
  const double shard_s = fp32_bytes * static_cast<double>(passes.model(plan.config).trained) /
                         cluster.sharding_degree() / plan.device.network_rate();
  const auto fits = [&](const job::Config& tried) {
    if (!gpu) return true;
    const GpuMemory memory = gpu_memory_of(tried, placement, passes, gpu->capacity);
    return memory.fits() && memory.offloaded_bytes <= gpu->offloaded_bytes;
  };
  return {.count = {plan.config.batch.lanes / cluster.shards, cluster.replicas},
          .step_s = step_s,
          .transfer_s = 3 * shard_s,  // weights and two moments
          .link_load = shard_s / step_s,
          .hosts = hosts,
          .better = gpu && !gpu->fits() ? std::nullopt : find_batch_layout(plan.config, fits)};
}

void compare_expert_degrees(Plan& plan, Model model, int machines) {
  job::Config config = plan.config;
  if (config.cluster.shards == 1 || config.cluster.workers_per_lane() > 1) return;
  config.cluster.share = job::Share::weights;
  model.has_hooks = true;
  double best_s = std::numeric_limits<double>::infinity();
  for (const int degree : expert_degrees(config, model)) {
    config.cluster.expert_parallel = degree;
    PassMemoryCache passes(model, {});
    const WorkerPlan& worker = plan.by_expert_degree[degree] =
        plan_placed_worker(config, passes, plan.device, placement_of(config), machines);
    if (worker.step_s() >= best_s || (worker.gpu && !worker.gpu->fits())) continue;
    best_s = worker.step_s();
    plan.suggested_degree = degree;
  }
}

}  // namespace

WorkerPlan plan_worker(const job::Config& config, PassMemoryCache& passes, const Device& device,
                       int machines) {
  return plan_placed_worker(config, passes, as_configured(device, config), placement_of(config),
                            machines);
}

Plan make_plan(const job::Config& config, PassMemoryCache passes, Device device, int machines,
               bool is_resumed) {
  const Model& model = passes.model();
  device = as_configured(device, config);
  Plan plan{.config = config,
            .device = device,
            .parameters = model.trained + model.frozen,
            .frozen = model.frozen,
            .worker = plan_placed_worker(config, passes, device, placement_of(config), machines),
            .active = model.active};
  compare_expert_degrees(plan, model, machines);
  const auto& gpu = plan.worker.gpu;
  if (gpu || !passes.model(config).llama) plan.source = passes.of(config).source;
  if (gpu && !gpu->fits()) plan.layout = find_layout(config, passes, gpu->capacity, is_resumed);
  if (survives_loss(config)) plan.loss = plan_loss(plan, passes, machines);
  if (config.cluster.sharding_degree() == 1 || config.cluster.moves_tokens()) return plan;
  for (const Placement& placement : placements) {
    if (device.is_gpu() && placement.gradients && config.train.engine == job::EngineKind::eager)
      continue;
    if (!placement.update && config.cluster.context_parallel > 1) continue;
    if (placement.shared != plan.worker.placement.shared)
      plan.others.push_back(plan_placed_worker(config, passes, device, placement, machines));
  }
  return plan;
}

}  // namespace teson::plan

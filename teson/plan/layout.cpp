#include "teson/plan/layout.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "teson/plan/device.h"
#include "teson/plan/gpu_memory.h"

namespace teson::plan {
namespace {

constexpr std::int64_t layout_lanes_max = 1 << 16;  // the limit of batch.lanes
constexpr int stages_max = 16;

// Lists the job's batch and those with more lanes. They are few, since each costs a dry run.
std::vector<job::BatchSection> equal_batches(const job::Config& config) {
  const job::BatchSection& given = config.batch;
  std::vector<job::BatchSection> batches{given};
  for (const int sequences : {given.sequences, given.sequences / 2, 1}) {
    if (sequences == 0 || given.sequences % sequences != 0) continue;
    const std::int64_t lanes = job::samples_per_step(config) / sequences;
    if (lanes > batches.back().lanes && lanes <= layout_lanes_max)
      batches.push_back({static_cast<int>(lanes), 1, sequences, given.sequence_length});
  }
  return batches;
}

// Lists the layouts on one mesh, the smallest change first.
std::vector<job::Config> layouts_on(job::Config config, int replicas, int shards,
                                    const std::vector<job::BatchSection>& batches,
                                    bool keeps_batch) {
  job::ClusterSection& cluster = config.cluster;
  if (cluster.min_replicas > 1)
    cluster.min_replicas = std::max(1, cluster.min_replicas * replicas / cluster.replicas);
  cluster.replicas = replicas;
  cluster.shards = shards;
  config.train.engine = job::EngineKind::graph;
  std::vector<job::Config> layouts;
  for (const auto recompute :
       {config.train.recompute.value_or(job::Recompute::selective), job::Recompute::full}) {
    config.train.recompute = recompute;
    for (const job::BatchSection& batch : batches) {
      if (batch.lanes % shards != 0 || batch.lanes < replicas * shards) continue;
      config.batch = batch;
      // A pipeline needs microbatches more than lanes.
      if (const int waves = batch.lanes / (replicas * shards);
          cluster.pipeline_parallel > 1 && !keeps_batch && batch.lanes % (replicas * shards) == 0) {
        config.batch.lanes /= waves;
        config.batch.microbatches *= waves;
      }
      layouts.push_back(config);
      if (cluster.sharding_degree() > 1 && cluster.share != job::Share::weights)
        layouts.emplace_back(config).cluster.share = job::Share::weights;
    }
  }
  return layouts;
}

// The job's own degrees, then more tensor parallelism within a node, then more stages on top.
std::vector<job::Config> splits_of(const job::Config& config, bool is_resumed) {
  std::vector<job::Config> splits{config};
  job::Config tried = config;
  job::ClusterSection& cluster = tried.cluster;
  while (!is_resumed && 2 * cluster.tensor_parallel <= gpus_per_node) {
    cluster.tensor_parallel *= 2;
    splits.push_back(tried);
  }
  for (std::size_t i = 0, count = splits.size(); i < count; ++i) {
    tried = splits[count - 1 - i];
    while (2 * cluster.pipeline_parallel <= stages_max) {
      cluster.pipeline_parallel *= 2;
      splits.push_back(tried);
    }
  }
  return splits;
}

class LayoutSearch {
 public:
  LayoutSearch(const job::Config& config, PassMemoryCache& passes, double capacity)
      : config_(config),
        text_(job::to_toml(config)),
        passes_(passes),
        estimates_(passes.model(), {}),
        capacity_(capacity) {}

  std::optional<Layout> check(const job::Config& tried) {
    // Replaying a recovery is slow on large meshes, so most layouts are ruled out without it.
    job::Config steady = tried;
    steady.cluster.fault_tolerance = false;
    const Placement& placement = placement_of(tried);
    const bool is_new = tried.cluster.workers_per_lane() != config_.cluster.workers_per_lane();
    if (is_new && !gpu_memory_of(steady, placement, estimates_, capacity_).fits())
      return std::nullopt;
    auto overrides = overrides_between(config_, tried);
    if (is_new && !job::parse_config(text_, "the layout", overrides)) return std::nullopt;
    if (!gpu_memory_of(steady, placement, passes_, capacity_).fits()) return std::nullopt;
    if (!job::parse_config(text_, "the layout", overrides)) return std::nullopt;
    // Only a dry run shows that a Python model can be split.
    if (is_new && !passes_.model().llama &&
        passes_.of(tried).source.kind != PassSource::Kind::dry_run)
      return std::nullopt;
    const GpuMemory memory = gpu_memory_of(tried, placement, passes_, capacity_);
    if (!memory.fits()) return std::nullopt;
    // Recomputing is faster than offloading.
    if (memory.offloaded_bytes > 0 && memory.recompute != job::Recompute::full) return std::nullopt;
    return Layout{std::move(overrides), tried.cluster.workers(), memory.recovery_peak};
  }

 private:
  const job::Config& config_;
  std::string text_;
  PassMemoryCache& passes_;
  PassMemoryCache estimates_;  // they spare the dry runs of splits that are far from fitting
  double capacity_;
};

}  // namespace

std::vector<std::string> overrides_between(const job::Config& from, const job::Config& to) {
  std::vector<std::string> overrides;
  const auto add = [&](std::string_view key, auto before, auto after) {
    if (before != after) overrides.push_back(fmt::format("{}={}", key, after));
  };
  add("cluster.share", job::to_string(from.cluster.share), job::to_string(to.cluster.share));
  add("cluster.shards", from.cluster.shards, to.cluster.shards);
  add("cluster.tensor_parallel", from.cluster.tensor_parallel, to.cluster.tensor_parallel);
  add("cluster.pipeline_parallel", from.cluster.pipeline_parallel, to.cluster.pipeline_parallel);
  add("cluster.replicas", from.cluster.replicas, to.cluster.replicas);
  add("cluster.min_replicas", from.cluster.min_replicas, to.cluster.min_replicas);
  add("batch.lanes", from.batch.lanes, to.batch.lanes);
  add("batch.microbatches", from.batch.microbatches, to.batch.microbatches);
  add("batch.sequences", from.batch.sequences, to.batch.sequences);
  add("train.engine", job::to_string(from.train.engine.value_or(job::EngineKind::graph)),
      job::to_string(to.train.engine.value_or(job::EngineKind::graph)));
  add("train.recompute", job::to_string(from.train.recompute.value_or(job::Recompute::selective)),
      job::to_string(to.train.recompute.value_or(job::Recompute::selective)));
  return overrides;
}

std::optional<Layout> find_layout(const job::Config& config, PassMemoryCache& passes,
                                  double capacity, bool is_resumed) {
  // A data.function decides its batches by itself.
  const bool keeps_batch = is_resumed || !config.data.function.empty();
  const auto batches = keeps_batch ? std::vector{config.batch} : equal_batches(config);
  const std::vector<job::Config> splits = splits_of(config, is_resumed);
  LayoutSearch search(config, passes, capacity);
  const std::int64_t most = 2 * std::int64_t{batches.back().lanes} * gpus_per_node * stages_max *
                            config.cluster.context_parallel;
  for (std::int64_t limit = config.cluster.workers(); limit < most; limit *= 2) {
    for (const job::Config& split : splits) {
      // Replicas are rounded down, so a limit above the number of lanes can still give a mesh.
      const std::int64_t lanes = limit / split.cluster.workers_per_lane();
      if (lanes >= 2 * std::int64_t{batches.back().lanes}) continue;
      const int least = config.cluster.workers_per_replica() / split.cluster.workers_per_lane();
      for (int shards = std::max(least, 1); shards <= lanes; shards *= 2) {
        const auto replicas = static_cast<int>(lanes / shards);
        for (const job::Config& tried : layouts_on(split, replicas, shards, batches, keeps_batch))
          if (auto layout = search.check(tried)) return layout;
      }
    }
  }
  return std::nullopt;
}

}  // namespace teson::plan

#include "teson/plan/layout.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "teson/plan/gpu_memory.h"

namespace teson::plan {
namespace {

constexpr std::int64_t layout_lanes_max = 1 << 16;  // the limit of batch.lanes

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

std::vector<std::string> overrides_between(const job::Config& from, const job::Config& to) {
  std::vector<std::string> overrides;
  const auto add = [&](std::string_view key, auto before, auto after) {
    if (before != after) overrides.push_back(fmt::format("{}={}", key, after));
  };
  add("cluster.share", job::to_string(from.cluster.share), job::to_string(to.cluster.share));
  add("cluster.shards", from.cluster.shards, to.cluster.shards);
  add("cluster.replicas", from.cluster.replicas, to.cluster.replicas);
  add("cluster.min_replicas", from.cluster.min_replicas, to.cluster.min_replicas);
  add("batch.lanes", from.batch.lanes, to.batch.lanes);
  add("batch.microbatches", from.batch.microbatches, to.batch.microbatches);
  add("batch.sequences", from.batch.sequences, to.batch.sequences);
  add("train.engine", job::to_string(from.train.engine.value_or(job::EngineKind::graph)),
      job::to_string(*to.train.engine));
  add("train.recompute", job::to_string(from.train.recompute.value_or(job::Recompute::selective)),
      job::to_string(*to.train.recompute));
  return overrides;
}

// Lists the layouts on one mesh, the smallest change first.
std::vector<job::Config> layouts_on(job::Config config, int replicas, int shards,
                                    const std::vector<job::BatchSection>& batches) {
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
      layouts.push_back(config);
      if (shards > 1 && cluster.share != job::Share::weights)
        layouts.emplace_back(config).cluster.share = job::Share::weights;
    }
  }
  return layouts;
}

}  // namespace

std::optional<Layout> find_layout(const job::Config& config, PassMemoryCache& passes,
                                  double capacity, bool is_resumed) {
  // A data.function decides its batches by itself.
  const bool keeps_batch = is_resumed || !config.data.function.empty();
  const auto batches = keeps_batch ? std::vector{config.batch} : equal_batches(config);
  const std::string text = job::to_toml(config);
  const int given = config.cluster.replicas * config.cluster.shards;
  // Replicas are rounded down, so a limit above the number of lanes can still give a valid mesh.
  for (int limit = given; limit < 2 * batches.back().lanes; limit *= 2) {
    for (int shards = config.cluster.shards; shards <= limit; shards *= 2) {
      const int replicas = limit / shards;
      for (const job::Config& tried : layouts_on(config, replicas, shards, batches)) {
        // Replaying a recovery is slow on large meshes, so most layouts are ruled out without it.
        job::Config steady = tried;
        steady.cluster.fault_tolerance = false;
        if (!gpu_memory_of(steady, placement_of(tried), passes, capacity).fits()) continue;
        auto overrides = overrides_between(config, tried);
        if (!job::parse_config(text, "the layout", overrides)) continue;
        const GpuMemory memory = gpu_memory_of(tried, placement_of(tried), passes, capacity);
        if (memory.fits())
          return Layout{std::move(overrides), replicas * shards, memory.recovery_peak};
      }
    }
  }
  return std::nullopt;
}

}  // namespace teson::plan

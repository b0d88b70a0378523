#include "teson/plan/replica_loss.h"

#include <algorithm>

#include "teson/plan/layout.h"

namespace teson::plan {
namespace {

constexpr int batch_lanes_max = 1 << 16;  // the limit of batch.lanes
constexpr double slowdown_accepted = 0.25;
constexpr double busy_share_min = 0.95;

WaveCount count_of(const job::Config& config) {
  return {config.batch.lanes / config.cluster.shards, config.cluster.replicas};
}

bool is_resilient(const WaveCount& count) {
  return count.slowdown() <= std::max(slowdown_accepted, 1.0 / (count.replicas - 1)) + 1e-9;
}

// Of the replicas' time while none is missing. Idle ones would also make a loss look cheap.
double busy_share(const WaveCount& count) {
  return static_cast<double>(count.waves) / (count.replicas * count.with_all());
}

// Lists the job's batch and those of the same size with more lanes, the smallest change first.
std::vector<job::BatchSection> finer_batches(const job::Config& config) {
  const job::BatchSection& given = config.batch;
  std::vector<job::BatchSection> batches{given};
  if (!config.data.function.empty()) return batches;  // it decides its batches by itself
  const auto add = [&](int microbatches, int sequences) {
    const std::int64_t lanes = job::samples_per_step(config) / microbatches / sequences;
    if (lanes <= batch_lanes_max)
      batches.push_back({static_cast<int>(lanes), microbatches, sequences, given.sequence_length});
  };
  // Fewer microbatches would widen a pipeline's bubble.
  const int fewest = config.cluster.pipeline_parallel > 1 ? given.microbatches : 1;
  for (int microbatches = given.microbatches / 2; microbatches >= fewest; --microbatches)
    if (given.microbatches % microbatches == 0) add(microbatches, given.sequences);
  for (int sequences = given.sequences / 2; sequences >= 1; --sequences)
    if (given.sequences % sequences == 0) add(fewest, sequences);
  return batches;
}

BatchLayout batch_layout(const job::Config& from, const job::Config& to) {
  return {overrides_between(from, to), count_of(to), job::tokens_per_step(to)};
}

}  // namespace

bool survives_loss(const job::Config& config) {
  return config.cluster.fault_tolerance && config.train.mode == job::Mode::exact &&
         config.cluster.replicas > config.cluster.min_replicas;
}

std::optional<BatchLayout> find_batch_layout(const job::Config& config,
                                             const std::function<bool(const job::Config&)>& fits) {
  if (is_resilient(count_of(config))) return std::nullopt;
  const double busy_min = std::min(busy_share_min, busy_share(count_of(config)));
  const auto is_better = [&](const WaveCount& count) {
    return count.waves >= count.replicas && is_resilient(count) && busy_share(count) >= busy_min;
  };
  job::Config tried = config;
  for (const job::BatchSection& batch : finer_batches(config)) {
    tried.batch = batch;
    if (is_better(count_of(tried)) && fits(tried)) return batch_layout(config, tried);
  }
  // With the smallest lanes, the batch size changes least.
  const WaveCount finest = count_of(tried);
  const int waves_max = batch_lanes_max / config.cluster.shards;
  for (int distance = 1; distance < waves_max; ++distance) {
    for (const int waves : {finest.waves - distance, finest.waves + distance}) {
      if (waves > waves_max || !is_better({waves, finest.replicas})) continue;
      tried.batch.lanes = waves * config.cluster.shards;
      return fits(tried) ? std::optional(batch_layout(config, tried)) : std::nullopt;
    }
  }
  return std::nullopt;
}

}  // namespace teson::plan

#include "teson/plan/bucket_choice.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <span>
#include <string_view>
#include <utility>

#include "teson/base/append.h"
#include "teson/plan/blocks.h"
#include "teson/plan/buckets.h"
#include "teson/plan/memory.h"

namespace teson::plan {
namespace {

constexpr std::int64_t shard_block = 65536;  // train::flat_block
constexpr double gain_min = 0.01, tolerance = 0.005;
constexpr std::array link_slowdowns = {1.0, 0.5, 2.0};
constexpr std::array windows_in_largest_buckets = {0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0};

// Neighbouring parameters that are used together.
struct Unit {
  std::string_view name, block;
  std::vector<std::int64_t> reads;
  std::int64_t parameters = 0;
  bool has_matrix = false;
};

std::int64_t joined_offset(const Model& model, const job::Parameter& parameter) {
  return parameter.offset + (parameter.is_frozen() ? model.trained : 0);
}

std::vector<Unit> units_of(const Model& model, bool whole_blocks) {
  std::vector<Unit> units;
  for (const job::Parameter& parameter : model.parameters) {
    const auto own = std::string_view(parameter.name).substr(0, parameter.name.rfind('.'));
    const std::string_view name = whole_blocks ? block_or_self(own) : part_or_self(own);
    if (units.empty() || units.back().name != name) units.push_back({name, block_of(own), {}});
    if (!parameter.stays_with_owner) units.back().reads.push_back(joined_offset(model, parameter));
    units.back().parameters += active_elements(parameter);
    units.back().has_matrix |= parameter.shape.size() > 1;
  }
  // Norms are often registered after the modules that they precede, so all of a block reads them.
  for (auto begin = units.begin(); begin != units.end();) {
    const auto end = std::find_if(begin + 1, units.end(), [&](const Unit& unit) {
      return unit.block.empty() || unit.block != begin->block;
    });
    const std::span block(std::exchange(begin, end), end);
    for (const Unit& norm : block) {
      for (Unit& unit : block) {
        if (unit.has_matrix && !norm.has_matrix) append(unit.reads, norm.reads);
      }
    }
  }
  return units;
}

// Hooks and recomputation need a block's weights all at once.
std::vector<Stage> stages_of(const job::Config& config, const Model& model, double flop_s) {
  const double recomputed = recomputed_share(config, model.parameters);
  std::vector<Unit> units = units_of(model, model.has_hooks || recomputed > 0);
  const bool has_table = model.vocabulary > 0 && units.front().block.empty();
  if (has_table && model.tied_head) units.push_back(units.front());
  if (has_table) units.front().parameters = 0;
  double all = 0, in_blocks = 0;
  for (const Unit& unit : units) {
    all += static_cast<double>(unit.parameters);
    in_blocks += unit.block.empty() ? 0 : static_cast<double>(unit.parameters);
  }
  const double token_s = flop_s * config.batch.sequences * config.batch.sequence_length;
  const Operations& flops = model.operations;
  std::vector<Stage> stages;
  for (Unit& unit : units) {
    const double share_s = token_s * static_cast<double>(unit.parameters) / std::max(all, 1.0);
    const double again =
        unit.block.empty() ? 0 : recomputed * flops.blocks * all / std::max(in_blocks, 1.0);
    stages.push_back({.reads = std::move(unit.reads),
                      .forward_s = share_s * (flops.blocks + flops.head),
                      .backward_s = share_s * (flops.backward + again),
                      .is_lookup = has_table && stages.empty()});
  }
  return stages;
}

// On CPUs a graph sends only the rows of an embedding that the replica's tokens select, if they are
// few (train/sharding/table_rows.h).
std::int64_t looked_up(const job::Config& config, const Model& model, int shards) {
  const std::int64_t rows =
      std::int64_t{shards} * config.batch.sequences * config.batch.sequence_length;
  return model.has_hooks || 2 * rows > model.vocabulary ? 0 : rows * model.dimension;
}

// The mean bytes of a gradient, if only the buckets that have a vector stay fp32.
double mixed_gradient_bytes(const Model& model, const std::vector<std::int64_t>& cuts) {
  std::int64_t wide = 0, end = 0;
  for (const job::Parameter& each : model.parameters) {
    if (each.is_frozen() || each.shape.size() > 1 || each.offset < end) continue;
    const auto after = std::ranges::upper_bound(cuts, each.offset);
    if (after == cuts.end()) break;
    end = *after;
    wide += end - after[-1];
  }
  return 2 + 2 * static_cast<double>(wide) / std::max(1.0, static_cast<double>(model.trained));
}

}  // namespace

BucketModel::BucketModel(const job::Config& config, const Model& model, const Placement& placement,
                         const WorkerSpeed& speed)
    : model_(model),
      cluster_(config.cluster),
      shards_weights_(placement.weights),
      on_device_(speed.on_device),
      writes_bf16_(on_device_ && !model.has_hooks && config.train.compute == job::Compute::bf16),
      waves_(Mesh(config, placement).waves),
      microbatches_(config.batch.microbatches),
      stages_(stages_of(config, model, speed.flop_s)) {
  const int shards = cluster_.sharding_degree();
  const bool is_mostly_frozen = shards_weights_ && model.frozen > model.trained;
  const auto width =
      static_cast<double>(is_mostly_frozen ? compute_bytes(config) : weight_bytes(config, model));
  costs_ = {.launch_s = speed.launch_s,
            .latency_s = speed.latency_s,
            .gather_s = speed.byte_s * width,
            .scatter_s = speed.byte_s * master_bytes,
            .shards = shards,
            .block = shard_block,
            .looked_up = on_device_ ? 0 : looked_up(config, model, shards)};
  gathered_bytes_ = on_device_ ? width : width * (shards - 1) / shards;
  for (const Stage& stage : stages_)
    compute_s_ += (stage.forward_s + stage.backward_s) * waves_ * microbatches_;
}

std::vector<std::int64_t> BucketModel::cuts_for(std::optional<double> bucket_mb) const {
  std::vector<std::int64_t> cuts = bucket_cuts(model_, cluster_.buckets, bucket_mb, false);
  if (!shards_weights_) return cuts;
  for (const std::int64_t cut : bucket_cuts(model_, cluster_.buckets, bucket_mb, true))
    if (cut > 0) cuts.push_back(model_.trained + cut);
  return cuts;
}

BucketCost BucketModel::cost(const BucketSizes& sizes, double slowdown) const {
  return replay(cuts_for(sizes.bucket_mb), sizes.prefetch_mb, slowdown);
}

// Only a lane's last microbatch reduce-scatters. Weights that stay are gathered in a step's first.
BucketCost BucketModel::replay(const std::vector<std::int64_t>& cuts,
                               std::optional<double> prefetch_mb, double slowdown) const {
  using Gathers = PassCollectives::Gathers;
  CollectiveCosts costs = costs_;
  costs.gather_s *= slowdown;
  costs.scatter_s *= slowdown;
  std::int64_t window = prefetch_window(cuts, parameters_in(prefetch_mb));
  if (on_device_ && !prefetch_mb) window = default_gpu_window(model_.parameters, window);
  BucketCost cost{.window_mb = static_cast<double>(window) / parameters_per_mb};
  double gradient_bytes = writes_bf16_ ? mixed_gradient_bytes(model_, cuts) : master_bytes;
  if (microbatches_ > 1) gradient_bytes = 0;  // The whole gradient stays in any case.
  const auto add = [&](int passes, Gathers gathers, bool scatters) {
    if (passes == 0) return;
    const PassTimeline pass = simulate_pass(
        stages_, {cuts, model_.trained, window, gathers, scatters, on_device_}, costs);
    cost.exposed_s += passes * pass.exposed_s;
    const std::int64_t bytes = std::llround(gathered_bytes_ * static_cast<double>(pass.weights) +
                                            gradient_bytes * static_cast<double>(pass.gradients));
    cost.transient_bytes = std::max(cost.transient_bytes, bytes);
  };
  if (shards_weights_) {
    add(waves_ * (microbatches_ - 1), Gathers::always, false);
    add(waves_, Gathers::always, true);
  } else {
    add(1, Gathers::once, microbatches_ == 1);
    add(microbatches_ == 1 ? waves_ - 1 : waves_, Gathers::none, true);
  }
  return cost;
}

// Both lists of candidates begin with the job's own value.
std::vector<std::optional<double>> BucketModel::bucket_candidates() const {
  std::vector<std::optional<double>> sizes{cluster_.bucket_mb};
  if (cluster_.bucket_mb || !cluster_.buckets.empty()) return sizes;
  const double all_mb = static_cast<double>(model_.trained + model_.frozen) / parameters_per_mb;
  for (std::int64_t mb = 1; static_cast<double>(mb) < 2 * all_mb; mb *= 2) {
    sizes.emplace_back(mb);
    if (mb > 1) sizes.emplace_back(mb + mb / 2);
  }
  return sizes;
}

std::vector<std::optional<double>> BucketModel::prefetch_candidates(
    const std::vector<std::int64_t>& cuts) const {
  std::vector<std::optional<double>> windows{cluster_.prefetch_mb};
  if (cluster_.prefetch_mb) return windows;
  const double largest_mb = static_cast<double>(prefetch_window(cuts, {})) / parameters_per_mb;
  for (const double factor : windows_in_largest_buckets)
    windows.emplace_back(std::ceil(factor * largest_mb));
  return windows;
}

BucketSizes BucketModel::choose(double extra_bytes) const {
  const BucketSizes given{cluster_.bucket_mb, cluster_.prefetch_mb};
  if (compute_s_ <= 0) return given;
  std::array<BucketCost, link_slowdowns.size()> defaults;
  std::ranges::transform(link_slowdowns, defaults.begin(),
                         [&](double slowdown) { return cost(given, slowdown); });
  struct Scored {
    BucketSizes sizes;
    double time = 0;  // relative to that of the defaults
    std::int64_t bytes = 0;
  };
  std::vector<Scored> found;
  for (const std::optional<double> bucket_mb : bucket_candidates()) {
    const std::vector<std::int64_t> cuts = cuts_for(bucket_mb);
    for (const std::optional<double> prefetch_mb : prefetch_candidates(cuts)) {
      Scored scored{{bucket_mb, prefetch_mb}};
      for (std::size_t i = 0; i < defaults.size(); ++i) {
        const BucketCost tried = replay(cuts, prefetch_mb, link_slowdowns[i]);
        scored.time += (compute_s_ + tried.exposed_s) / (compute_s_ + defaults[i].exposed_s) /
                       static_cast<double>(defaults.size());
        scored.bytes = std::max(scored.bytes, tried.transient_bytes);
      }
      if (found.empty() || static_cast<double>(scored.bytes - found.front().bytes) <= extra_bytes)
        found.push_back(scored);
    }
  }
  const double best = std::ranges::min(found, {}, &Scored::time).time;
  if (found.front().time <= (1 + gain_min) * best) return given;
  std::erase_if(found, [&](const Scored& each) { return each.time > (1 + tolerance) * best; });
  return std::ranges::min(found, {},
                          [](const Scored& each) { return std::pair(each.bytes, each.time); })
      .sizes;
}

}  // namespace teson::plan

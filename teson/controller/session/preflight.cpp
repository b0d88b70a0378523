#include "teson/controller/session/preflight.h"

#include <algorithm>
#include <cstdint>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/url.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/model_kind.h"
#include "teson/quorum/deal.h"

namespace teson::controller {
namespace {

/// Weights and the two moments of AdamW, in fp32.
constexpr std::uint64_t checkpoint_bytes_per_parameter = 12;

double gigabytes(std::uint64_t bytes) {
  return static_cast<double>(bytes) / 1e9;
}

// How many checkpoints there is room for, those that are there included, and how many there will be
// at once.
std::string room_warning(const job::Config& config) {
  if (!job::is_built_in(config)) return "";  // nobody knows its size yet
  if (is_url(config.checkpoint.dir)) return "";
  checkpoint::SystemDisk disk;
  const auto dir = job::checkpoint_dir(config);
  const auto shape = job::model_shape(config);
  const auto entries = checkpoint::Store(dir, disk).list();
  const auto free_bytes = disk.free_bytes(dir);
  if (!shape || !entries || !free_bytes) return "";
  const auto parameters = static_cast<std::uint64_t>(job::parameter_count(*shape));
  const double size =
      gigabytes(checkpoint::room_needed(parameters * checkpoint_bytes_per_parameter));
  const double free = gigabytes(*free_bytes);
  const auto there = static_cast<std::int64_t>(entries->size());
  const std::int64_t fit = there + static_cast<std::int64_t>(free / size);
  const std::int64_t done = there == 0 ? 0 : static_cast<std::int64_t>(entries->front().id.step);
  const std::int64_t left = config.train.steps - done;
  const std::int64_t to_write = config.checkpoint.interval != "off" ? left
                                : config.checkpoint.every == 0 ? 1
                                                               : 1 + left / config.checkpoint.every;
  const std::int64_t wanted = std::min(config.checkpoint.keep + std::int64_t{1}, there + to_write);
  if (left <= 0 || fit >= wanted) return "";

  const std::string found = fmt::format("a checkpoint takes {:.3f} GB, and '{}' has {:.3f} GB free",
                                        size, dir.string(), free);
  const auto missing = [&](std::int64_t count) {
    return static_cast<double>(count - there) * size - free;
  };
  // The newest stays while another is written.
  if (const std::int64_t least = std::min<std::int64_t>(2, wanted); fit < least) {
    return fmt::format("{}: {} can be written. Free {:.3f} GB more", found,
                       fit == there ? "none" : "only one", missing(least));
  }
  return fmt::format(
      "{}: checkpoint.keep = {} and the one being written do not fit, so the oldest will go early. "
      "Free {:.3f} GB more, or set checkpoint.keep = {}",
      found, config.checkpoint.keep, missing(wanted), fit - 1);
}

std::string idle_warning(const job::Config& config) {
  const int replicas = config.cluster.replicas;
  if (config.train.mode == job::Mode::elastic) return "";
  const auto lanes = quorum::choose_weights(config.batch.lanes / config.cluster.shards, replicas);
  const auto busy = replicas - std::count(lanes.begin(), lanes.end(), 0);
  if (busy == replicas) return "";
  return fmt::format(
      "batch.lanes = {} are dealt to {} replicas in parts of up to {}: {} of them {} idle. "
      "cluster.replicas = {} is as fast; in a new run, batch.lanes = {} gives each the same work",
      config.batch.lanes, replicas, lanes.front() * config.cluster.shards, replicas - busy,
      replicas - busy == 1 ? "is" : "are", busy,
      (config.batch.lanes / (replicas * config.cluster.shards) + 1) * replicas *
          config.cluster.shards);
}

std::string bubble_warning(const job::Config& config) {
  const int stages = config.cluster.pipeline_parallel, microbatches = config.batch.microbatches;
  if (microbatches >= stages) return "";
  return fmt::format(
      "with batch.microbatches = {}, the {} pipeline stages idle {:.0f} % of the time. In a new "
      "run, use {} or more, with fewer batch.lanes or batch.sequences",
      microbatches, stages, 100.0 * (stages - 1) / (stages - 1 + microbatches), 4 * stages);
}

bool has_own_decay(const job::OptimizerSection& optimizer) {
  return optimizer.schedule == job::ScheduleKind::linear ||
         optimizer.schedule == job::ScheduleKind::constant;
}

std::string schedule_warning(const job::Config& config) {
  const job::OptimizerSection& optimizer = config.optimizer;
  if (optimizer.cooldown_steps > config.train.steps)
    return "optimizer.cooldown_steps is longer than the run, so the learning rate starts low";
  const std::int64_t decay_steps = has_own_decay(optimizer) ? 0 : optimizer.decay_steps;
  if (optimizer.warmup_steps + decay_steps <= config.train.steps) return "";
  return fmt::format(
      "the learning rate schedule ({} warm-up and {} decay steps) is longer than the run ({} "
      "steps)",
      optimizer.warmup_steps, decay_steps, config.train.steps);
}

}  // namespace

std::string unused_keys_warning(const job::OptimizerSection& optimizer) {
  if (!has_own_decay(optimizer)) return "";
  const bool is_linear = optimizer.schedule == job::ScheduleKind::linear;
  std::vector<std::string> keys;
  if (optimizer.decay_steps != 0) keys.emplace_back("optimizer.decay_steps");
  if (optimizer.min_ratio != (is_linear ? 0 : 1)) keys.emplace_back("optimizer.min_ratio");
  if (keys.empty()) return "";
  return fmt::format(
      "{} {} no effect with the {} schedule, which {}; \"wsd\" is a linear decay of any length and "
      "depth",
      fmt::join(keys, " and "), keys.size() == 1 ? "has" : "have", to_string(optimizer.schedule),
      is_linear ? "reaches 0 at the end of the run" : "stays at the peak");
}

std::vector<std::string> preflight_warnings(const job::Config& config) {
  if (job::is_script(config)) return {};
  std::vector<std::string> warnings = {room_warning(config), idle_warning(config),
                                       bubble_warning(config), schedule_warning(config),
                                       unused_keys_warning(config.optimizer)};
  std::erase(warnings, "");
  return warnings;
}

}  // namespace teson::controller

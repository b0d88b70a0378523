#include "teson/controller/control/choose_workers.h"

#include <algorithm>
#include <cmath>
#include <tuple>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/ceil_div.h"
#include "teson/job/model_kind.h"
#include "teson/plan/flops.h"
#include "teson/plan/gpu_memory.h"
#include "teson/plan/memory.h"

namespace teson::controller {
namespace {

// Every worker needs a lane, so more of them would make the default batch large.
constexpr int cpu_workers_max = 8;
constexpr int threads_max = 1024;
// With less of a microbatch than this, a thread costs more in synchronization than it computes.
constexpr double flops_per_thread_min = 1e9;
// A rule of thumb: n threads are n^0.8 times as fast as one, and n workers n times.
constexpr double thread_scaling = 0.8;
// The rest is for the controller, the system and the error of the estimate.
constexpr double memory_fraction = 0.9;

int useful_threads(const job::Config& config, const plan::Operations& operations) {
  const double flops = operations.total() * config.batch.sequences * config.batch.sequence_length;
  return static_cast<int>(std::clamp<double>(flops / flops_per_thread_min, 1, threads_max));
}

WorkerChoice choice_of(const job::Config& config, int workers, int shards, int threads) {
  return {.replicas = workers / shards,
          .shards = shards,
          .threads = std::clamp(threads, 1, threads_max),
          .lanes = ceil_div(config.batch.lanes, workers) * workers};
}

// The best first.
std::vector<WorkerChoice> all_choices(const job::Config& config, const plan::Model& model,
                                      const Hardware& hardware) {
  const bool on_gpus = hardware.gpus > 0;
  const int most = on_gpus ? hardware.gpus : std::clamp(hardware.cores, 2, cpu_workers_max);
  const int threads = on_gpus ? 1 : useful_threads(config, model.operations);
  std::vector<WorkerChoice> choices;
  for (int workers = most; workers >= 1; --workers) {
    for (int shards = 1; workers % shards == 0; shards *= 2)
      choices.push_back(
          choice_of(config, workers, shards, std::min(threads, hardware.cores / workers)));
  }
  std::ranges::stable_sort(choices, std::greater(), [&](const WorkerChoice& choice) {
    const int workers = choice.replicas * choice.shards;
    const int running = on_gpus ? workers : std::min(workers, hardware.cores);
    return std::tuple(choice.replicas > 1, running * std::pow(choice.threads, thread_scaling),
                      -choice.shards);
  });
  return choices;
}

// What the job needs, as a fraction of what there is.
double memory_load(job::Config config, const WorkerChoice& choice, const plan::Model& model,
                   const Hardware& hardware) {
  config.cluster.replicas = choice.replicas;
  config.cluster.shards = choice.shards;
  config.cluster.share = job::Share::weights;
  config.batch.lanes = choice.lanes;
  plan::PassMemoryCache passes(model, {});
  const plan::Placement& placement = plan::placement_of(config);
  if (hardware.gpus > 0) {
    const auto memory = plan::gpu_memory_of(config, placement, passes, hardware.gpu_bytes);
    return static_cast<double>(memory.recovery_peak) / memory.usable();
  }
  const std::int64_t worker = plan::memory_of(config, placement, passes, /*near=*/true).total();
  const std::int64_t evaluator =
      plan::program_resident_bytes(model) + plan::master_bytes * (model.trained + model.frozen);
  return static_cast<double>(worker * choice.replicas * choice.shards + evaluator) /
         (memory_fraction * static_cast<double>(hardware.memory_bytes));
}

}  // namespace

WorkerChoice choose_workers(const job::Config& config, const std::optional<plan::Model>& model,
                            const Hardware& hardware) {
  if (!model && hardware.gpus == 0) return choice_of(config, 2, 1, hardware.cores / 2);
  if (!model) return choice_of(config, hardware.gpus, hardware.gpus & -hardware.gpus, 1);
  std::vector<WorkerChoice> choices = all_choices(config, *model, hardware);
  job::Config tried = config;
  const auto load = [&](const WorkerChoice& choice) {
    return memory_load(tried, choice, *model, hardware);
  };
  // A run that is short of memory turns to full activation checkpointing by itself.
  for (const auto recompute : {job::Recompute::selective, job::Recompute::full}) {
    tried.train.recompute = recompute;
    for (const WorkerChoice& choice : choices)
      if (load(choice) <= 1) return choice;
  }
  WorkerChoice smallest = std::ranges::min(choices, {}, load);
  smallest.fits = false;
  return smallest;
}

std::string idle_cores_warning(const job::Config& config, int replicas,
                               std::span<const HostLoad> hosts) {
  if (config.train.device == job::DeviceKind::cuda || hosts.empty()) return "";
  const int threads = config.train.threads;
  int used = 0, cores = 0, room = threads_max;
  for (const HostLoad& host : hosts) {
    used += host.workers * threads;
    cores += host.cores;
    room = std::min(room, host.cores / (host.workers * threads));
  }
  std::vector<std::string> remedies;
  // In elastic mode, replicas change the batch.
  const int waves = config.train.mode == job::Mode::exact && !job::is_script(config)
                        ? config.batch.lanes / config.cluster.shards
                        : replicas;
  int factor = room;
  while (factor > 1 && waves % (replicas * factor) != 0)
    --factor;
  if (factor > 1) {
    remedies.push_back(
        fmt::format("--set cluster.replicas={} (same results, more memory)", replicas * factor));
  }
  int more_threads = std::min(threads * room, threads_max);
  if (const auto shape = job::model_shape(config); shape && job::is_built_in(config)) {
    more_threads =
        std::min(more_threads, useful_threads(config, plan::operations_per_token(config, *shape)));
  }
  if (more_threads >= 2 * threads) {
    remedies.push_back(
        fmt::format("--set train.threads={} (in a new run, as it changes rounding)", more_threads));
  }
  if (remedies.empty()) return "";
  return fmt::format("the workers use {} of {} CPU cores. To use more: {}", used, cores,
                     fmt::join(remedies, ", or "));
}

}  // namespace teson::controller

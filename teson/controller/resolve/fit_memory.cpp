#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <limits>

#include <fmt/format.h>

#include "teson/base/ceil_div.h"
#include "teson/base/counted.h"
#include "teson/base/pages.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/local_gpus.h"
#include "teson/job/model_kind.h"
#include "teson/job/resources.h"
#include "teson/plan/plan.h"

namespace teson::controller {
namespace {

// Whether a dry run is not worth its time: the job fits even if a pass takes thrice its estimate.
bool fits_by_far(const job::Config& config, const plan::Model& model, bool near, double bytes) {
  plan::PassMemoryCache estimates(model, {});
  const auto memory = plan::memory_of(config, plan::placement_of(config), estimates, near);
  return std::isinf(bytes) ||
         (memory.activations > 0 &&
          static_cast<double>(memory.total() + 2 * memory.activations) <= bytes);
}

// `hosts`: others to train on, whose memory nobody knows yet; 0: this machine alone.
Result<void> fit_cpu_memory(job::Config& config, const DescribedModel& described, int hosts) {
  const plan::Model& model = described.model;
  const plan::Placement& placement = plan::placement_of(config);
  const bool near =
      plan::is_near(config, std::max(hosts, 1)) && (hosts > 0 || !may_refuse_common_memory());
  const int workers = config.cluster.workers();
  const std::int64_t memory = job::usable_memory();
  double most = std::numeric_limits<double>::infinity();
  std::string limit;
  if (const auto budget = config.train.memory_budget) {
    most = *budget;
    limit = fmt::format("train.memory_budget gives it {:.2f} GB", 1e-9 * most);
  } else if (hosts == 0) {
    // The program is in memory once.
    const std::int64_t share = memory / workers;
    most = static_cast<double>(share + plan::program_resident_bytes(model));
    limit = fmt::format("this machine has {:.2f} GB for {} of them",
                        1e-9 * static_cast<double>(memory), workers);
  }
  plan::PassMemoryCache passes(
      model, fits_by_far(config, model, near, most) ? plan::DryRun() : described.dry_run);
  const bool is_free = !config.train.recompute;
  config.train.recompute = plan::choose_recompute(config, placement, passes, near, most);
  const plan::Memory needed = plan::memory_of(config, placement, passes, near);
  if (static_cast<double>(needed.total()) > most) {
    return fail(
        ErrorKind::invalid,
        "a worker needs {:.2f} GB of memory{}, and {}:\n{}{}"
        "With a smaller batch.sequences it needs less. To begin all the same, "
        "set train.memory_budget to more",
        1e-9 * static_cast<double>(needed.total()),
        config.train.recompute == job::Recompute::full ? " with train.recompute = \"full\"" : "",
        limit, plan::to_text(needed),
        model.llama ? "" : plan::estimate_note(passes.of(config).source));
  }
  if (is_free && config.train.recompute == job::Recompute::full) {
    console::tell("train.recompute = \"full\", so that a worker needs {:.2f} GB: {}\n",
                  1e-9 * static_cast<double>(needed.total()), limit);
  }
  return {};
}

// What this machine's list of `gpus` tells of those that the job gets.
GpuCheck gpu_check(const job::Config& config, const hosts::HostsWanted& hosts,
                   const std::string& gpus, bool is_resumed) {
  // Outside an allocation, other hosts may have more GPUs than this one.
  const bool trains_here = hosts.count == 0 || hosts::own_launcher().nodes() > 0 ||
                           hosts::own_launcher().keeps_processes();
  const int nodes = std::max(hosts.count, 1);
  const int per_node = trains_here ? ceil_div(config.cluster.workers(), nodes) : 1;
  return {.capacity = hosts.from_here ? std::nullopt : hosts::gpu_bytes_per_worker(gpus, per_node),
          .product = plan::find_product(gpus),
          .is_resumed = is_resumed};
}

Result<void> fit_workers(job::Config& config, const DescribedModel& model,
                         const hosts::HostsWanted& hosts, const std::string& gpus,
                         bool is_resumed) {
  if (config.train.device != job::DeviceKind::cuda)
    return fit_cpu_memory(config, model, hosts.count);
  TESON_TRY(const std::string notes,
            fit_gpu_memory(config, model, gpu_check(config, hosts, gpus, is_resumed)));
  console::tell(notes);
  return {};
}

// Checks the memory of a job whose hardware and train.recompute are settled at another size.
SizeCheck size_check(const Draft& draft, const job::Config& config) {
  const auto fits = [config, hosts = draft.hosts, model = draft.model, gpus = draft.gpus](
                        int replicas, int survivors, int nodes) -> Result<void> {
    job::Config tried = config;
    tried.cluster.replicas = replicas;
    tried.cluster.min_replicas = survivors;
    hosts::HostsWanted others = hosts;
    others.count = nodes;
    TESON_TRY_VOID(job::validate_config(tried, "the configuration"));
    return model ? fit_workers(tried, *model, others, gpus, /*is_resumed=*/true) : Result<void>();
  };
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  return [=, fewest = config.cluster.min_replicas](const SizeChange& change) -> Result<void> {
    auto fitted = fits(change.to, fewest, change.nodes);
    // In the first step, those who stay take over lanes from all over the lane tree.
    if (fitted && on_gpu && change.to > 1 && change.to < change.from)
      fitted = fits(change.from, change.to, ceil_div(change.nodes * change.from, change.to));
    if (fitted) return {};
    return fail(fitted.error().in(fmt::format("with {}", counted(change.to, "replica"))));
  };
}

}  // namespace

Result<void> check_before_submitting(const Draft& draft) {
  job::Config config = draft.config;
  // Batches from Python might take long to load.
  if (config.train.device != job::DeviceKind::cuda || !job::has_corpus(config) ||
      !job::supports(config, job::Feature::memory_check))
    return {};
  config.train.compute = job::choose_compute(config.train.compute, /*on_gpu=*/true);
  const auto model = describe_model(draft, config);
  const auto fitted = model.and_then([&](const DescribedModel& described) {
    return fit_gpu_memory(config, described, {.is_resumed = draft.is_resumed});
  });
  if (draft.stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  if (fitted) return {};
  if (model || job::is_built_in(config)) return fail(fitted.error());
  // This host may be unable to build a Python model that the nodes can.
  console::tell_message("the job's memory is checked once it starts: " + model.error().message);
  return {};
}

Result<void> fit_memory(Draft& draft) {
  if (!job::supports(draft.config, job::Feature::memory_check)) return {};
  TESON_TRY(draft.model, describe_model(draft, draft.config));
  return fit_workers(draft.config, *draft.model, draft.hosts, draft.gpus, draft.is_resumed);
}

// Automatic buckets stay when the job is resized, but must not be why --min-nodes is refused.
Result<void> prepare_sizing(Draft& draft) {
  const AutomaticBuckets buckets =
      automatic_buckets(draft, gpu_check(draft.config, draft.hosts, draft.gpus, draft.is_resumed));
  draft.check_size = size_check(draft, buckets.planned.applied_to(draft.config));
  if (check_min_nodes(draft, draft.check_size)) {
    draft.choose_buckets = buckets.choose;
    return {};
  }
  draft.check_size = size_check(draft, draft.config);
  return check_min_nodes(draft, draft.check_size);
}

}  // namespace teson::controller

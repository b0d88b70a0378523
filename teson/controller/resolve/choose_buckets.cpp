#include "teson/controller/control/choose_buckets.h"

#include <algorithm>
#include <cstddef>
#include <memory>

#include <fmt/format.h>

#include "teson/console/output.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/health/bandwidth_check.h"
#include "teson/plan/plan.h"

namespace teson::controller {
namespace {

// A worker's share of the slower of two hosts' links, since one may be the controller's own.
std::optional<double> measure_link_gbps(const actor::HostMesh& hosts, double workers_per_host) {
  std::optional<double> slowest;
  for (std::size_t rank = 0; rank < std::min<std::size_t>(2, hosts.size()); ++rank) {
    const auto found =
        hosts::measure_bandwidth(hosts.host(rank).spawn<hosts::MachineHealth>("link"));
    if (!found) return std::nullopt;
    slowest = std::min(slowest.value_or(found->sustained), found->sustained);
  }
  if (!slowest) return std::nullopt;
  return 8e-9 * *slowest / std::max(1.0, workers_per_host);
}

}  // namespace

AutomaticBuckets automatic_buckets(const Draft& draft, const GpuCheck& check) {
  const job::Config& config = draft.config;
  const job::ClusterSection& cluster = config.cluster;
  const AutomaticBuckets as_given{plan::BucketSizes::of(config), {}};
  const plan::Device device = config.train.device == job::DeviceKind::cuda
                                  ? plan::planned_gpu(check.product, check.capacity)
                                  : plan::devices().front();
  const int machines = std::max(draft.hosts.count, 1);
  const bool is_manual = cluster.prefetch_mb && (cluster.bucket_mb || !cluster.buckets.empty());
  if (cluster.sharding_degree() == 1 || !draft.model) return as_given;
  const bool chooses = !is_manual && (device.is_gpu() || !plan::is_near(config, machines));
  const DescribedModel& described = *draft.model;
  console::tell(plan::unmatched_buckets_warning(described.model, cluster.buckets));
  if (!chooses) return as_given;
  const auto budget = config.train.memory_budget;
  const bool is_tight = device.is_gpu() ? !fits_gpu_by_far(config, described.model,
                                                           budget.value_or(device.capacity_bytes))
                                        : budget.has_value();
  const auto passes = std::make_shared<plan::PassMemoryCache>(
      described.model, is_tight ? described.dry_run : plan::DryRun());
  const plan::WorkerPlan planned = plan::plan_worker(config, *passes, device, machines);
  if (!planned.bucket_cost) return as_given;

  const auto choose = [=](const std::optional<actor::HostMesh>& joined) {
    job::Config measured = config;
    std::optional<double>& link = measured.cluster.link_gbps;
    // The controller's TCP says nothing about NCCL's fabric.
    const bool measures = !link && joined && !device.is_gpu();
    // If fewer hosts have joined, fewer workers start.
    const double workers_per_host = config.cluster.workers() / static_cast<double>(machines);
    if (measures) link = measure_link_gbps(*joined, workers_per_host);
    if (measures && !link)
      console::tell("teson: a host's bandwidth could not be measured; set cluster.link_gbps\n");
    const plan::WorkerPlan worker =
        measures ? plan::plan_worker(measured, *passes, device, machines) : planned;
    console::tell(
        "buckets: {}{}\n", plan::buckets_note(worker, config),
        measures && link ? fmt::format(", for a measured {:.3g} Gbit/s per worker", *link) : "");
    return worker.sizes;
  };
  return AutomaticBuckets{planned.sizes, choose};
}

}  // namespace teson::controller

#include "teson/cluster/fit_hardware.h"

#include <algorithm>
#include <cstdlib>
#include <optional>
#include <string>

#include <fmt/format.h>

#include "teson/base/parse_number.h"
#include "teson/cluster/choose_device.h"
#include "teson/cluster/control/scaling.h"
#include "teson/cluster/launchers/kubernetes_objects.h"
#include "teson/cluster/launchers/slurm.h"
#include "teson/cluster/preflight.h"
#include "teson/cluster/python_plan.h"
#include "teson/cluster/resume.h"
#include "teson/console/output.h"

namespace teson::cluster {

void keep_arithmetic(job::Config& config, bool start_anew) {
  auto& train = config.train;
  const auto before = resumed_config(config, start_anew);
  const char* const pod_gpus = std::getenv(pod_gpus_variable);
  train.device = presumed_device(
      config, before, pod_gpus != nullptr && parse_number<int>(pod_gpus).value_or(0) > 0);
  if (before && train.compute == job::Compute::automatic) train.compute = before->train.compute;
  choose_engine(config, before);
}

Result<void> fit_hardware(job::Config& config, HostsWanted& hosts, GpuCheck& check) {
  const bool device_was_open = config.train.device == job::DeviceKind::automatic;
  TESON_TRY(const std::string gpus, choose_device(config, hosts.count > 0));
  if (device_was_open) choose_engine(config, std::nullopt);
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  hosts.keeps_compute = config.train.compute == job::Compute::automatic;
  config.train.compute = job::choose_compute(config.train.compute, on_gpu);
  if (!on_gpu && device_was_open && !has_gpu_driver() && (!hosts.names.empty() || hosts.from_here))
    console::tell(
        "training on CPUs, since this host has no GPU; --gpus-per-node uses the nodes'\n");
  if (!on_gpu) return fit_memory(config, hosts.count);
  // Outside an allocation, other hosts may have more GPUs than this one.
  const bool trains_here =
      hosts.count == 0 || slurm_nodes() > 0 || std::getenv(pods_job_variable) != nullptr;
  const int nodes = std::max(hosts.count, 1);
  const int per_node = (config.cluster.workers() + nodes - 1) / nodes;
  if (hosts.count == 0 && hosts.gpus_per_node > count_gpus(gpus)) {
    return fail(ErrorKind::invalid,
                fmt::format("expected {} GPUs (--gpus-per-node), but found fewer:\n{}",
                            hosts.gpus_per_node, gpus));
  }
  if (!hosts.from_here) check.capacity = gpu_bytes_per_worker(gpus, trains_here ? per_node : 1);
  check.product = plan::find_product(gpus);
  TESON_TRY(const std::string notes, fit_gpu_memory(config, check));
  console::tell(notes);
  return {};
}

SizeCheck size_check(const job::Config& config, const HostsWanted& hosts, GpuCheck check,
                     const std::stop_token& stop) {
  check.is_resumed = true;
  const auto fits = [=](int replicas, int survivors, int nodes) -> Result<void> {
    job::Config tried = config;
    tried.cluster.replicas = replicas;
    tried.cluster.min_replicas = survivors;
    HostsWanted others = hosts;
    others.count = nodes;
    GpuCheck again = check;
    TESON_TRY_VOID(fit_hardware(tried, others, again));
    return fit_python_model(tried, nodes, again, stop);
  };
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  return [=, fewest = config.cluster.min_replicas](const SizeChange& change) -> Result<void> {
    auto fitted = fits(change.to, fewest, change.nodes);
    // In the first step, those who stay take over lanes from all over the lane tree.
    if (fitted && on_gpu && change.to > 1 && change.to < change.from)
      fitted =
          fits(change.from, change.to, (change.nodes * change.from + change.to - 1) / change.to);
    if (fitted) return {};
    return fail(
        fitted.error().in(fmt::format("with {} replica{}", change.to, change.to == 1 ? "" : "s")));
  };
}

Result<void> check_min_nodes(const job::Config& config, const HostsWanted& hosts,
                             const SizeCheck& check) {
  if (hosts.count_min == 0 || hosts.count_min == hosts.count) return {};
  const int replicas =
      Scaling(config, hosts.count, hosts.gpus_per_node).first_replicas(hosts.count_min);
  auto valid = check_scalable(config);
  if (valid && replicas < config.cluster.min_replicas) {
    valid = fail(ErrorKind::invalid,
                 fmt::format("these have room for {} replicas, and cluster.min_replicas is {}",
                             replicas, config.cluster.min_replicas));
  }
  if (valid && check) valid = check({0, replicas, hosts.count_min});
  return valid ? valid : fail(valid.error().in(fmt::format("--min-nodes {}", hosts.count_min)));
}

}  // namespace teson::cluster

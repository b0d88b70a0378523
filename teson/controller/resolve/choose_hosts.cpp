#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/ceil_div.h"
#include "teson/base/random.h"
#include "teson/console/output.h"
#include "teson/controller/control/scaling.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/job/model_kind.h"
#include "teson/net/address.h"

namespace teson::controller {
namespace {

// GPUs that were asked for are always used. Those that an allocation merely has are used too,
// but never lower its replicas.
Result<void> use_gpus(Draft& draft) {
  job::Config& config = draft.config;
  hosts::HostsWanted& hosts = draft.hosts;
  const bool is_asked = hosts.gpus_per_node > 0;
  const int gpus = is_asked              ? hosts.gpus_per_node
                   : hosts.names.empty() ? hosts::own_launcher().allocated_gpus(hosts.count > 0)
                                         : 0;
  const bool is_open = config.train.device == job::DeviceKind::automatic;
  if (gpus == 0) return {};
  job::Config wanted = config;
  if (draft.before && is_open && recovery_policy(config).owns_ranks &&
      draft.before->train.device != job::DeviceKind::cuda)
    wanted.train.device = job::DeviceKind::cpu;
  const int nodes = std::max(hosts.count, 1);
  const bool has_more = config.cluster.workers() > nodes * gpus;
  auto assigned =
      assign_gpus(wanted, {nodes, gpus, draft.options.keeps_replicas || (!is_asked && has_more)});
  if (!assigned && is_asked) return fail(assigned.error());
  if (!assigned) {
    if (wanted.train.device == job::DeviceKind::cpu) return {};
    console::tell("not one worker for each of the job's GPUs: {}\n", assigned.error().message);
    wanted.train.device = job::DeviceKind::cuda;
    if (job::validate_config(wanted, "")) config = wanted;
    return {};
  }
  if (assigned->cluster.replicas != config.cluster.replicas) {
    console::tell("cluster.replicas = {}, for one worker on each of {} GPUs\n",
                  assigned->cluster.replicas, nodes * gpus);
  }
  config = std::move(*assigned);
  hosts.gpus_per_node = gpus;
  return {};
}

}  // namespace

Result<void> choose_hosts(Draft& draft) {
  job::Config& config = draft.config;
  hosts::HostsWanted& hosts = draft.hosts = draft.options.hosts;
  hosts.start_anew |= draft.options.start_anew;
  hosts.job_mark = fmt::format("{:016x}", entropy64());
  if (hosts.count == 0) hosts.count = static_cast<int>(hosts.names.size());
  if (hosts.count == 0 && hosts::own_launcher().nodes() > (hosts.container ? 0 : 1))
    hosts.count = !recovery_policy(config).owns_ranks ? config.cluster.workers()
                                                      : hosts::own_launcher().nodes();
  if (hosts.count == 0 &&
      (hosts.spares > 0 || !hosts.listen.empty() || hosts.from_here || hosts.encrypt)) {
    return fail(ErrorKind::invalid,
                "--spares, --listen, --from-here and --encrypt go with --nodes or --hosts, which "
                "say on how many machines");
  }
  const auto lighthouse = net::Address::parse(config.cluster.lighthouse);
  if (hosts.encrypt && lighthouse && !lighthouse->encrypted()) {
    return fail(ErrorKind::invalid,
                "--encrypt: cluster.lighthouse = '{}' is not encrypted; expected "
                "tls:HOST:PORT",
                config.cluster.lighthouse);
  }
  TESON_TRY_VOID(hosts::check_hosts(hosts));
  TESON_TRY_VOID(use_gpus(draft));
  if (!hosts.batch_options.empty() && !hosts.from_here && !hosts::submits_to(hosts)) {
    return fail(ErrorKind::invalid,
                "--sbatch: this command submits no SLURM job; that takes --nodes, on a host that "
                "has sbatch and is outside an allocation");
  }
  auto& wanted = config.cluster;
  const int hosts_per_replica = wanted.workers_per_replica() / wanted.tensor_parallel;
  if (wanted.replicas * hosts_per_replica < hosts.count) {
    wanted.replicas = ceil_div(hosts.count, hosts_per_replica);
    console::tell("cluster.replicas = {}, so that each of {} machines has work\n", wanted.replicas,
                  hosts.count);
    // With so many other values may not fit.
    TESON_TRY_VOID(job::validate_config(config, "the configuration"));
  }
  return {};
}

Result<void> check_min_nodes(const Draft& draft, const SizeCheck& check) {
  const job::Config& config = draft.config;
  const hosts::HostsWanted& hosts = draft.hosts;
  if (hosts.count_min == 0 || hosts.count_min == hosts.count ||
      !recovery_policy(config).owns_quorum)
    return {};
  const int replicas =
      Scaling(config, hosts.count, hosts.gpus_per_node).first_replicas(hosts.count_min);
  auto valid = check_scalable(config);
  if (valid && replicas < config.cluster.min_replicas) {
    valid =
        fail(ErrorKind::invalid, "these have room for {} replicas, and cluster.min_replicas is {}",
             replicas, config.cluster.min_replicas);
  }
  if (valid && check) valid = check({0, replicas, hosts.count_min});
  return valid ? valid : fail(valid.error().in(fmt::format("--min-nodes {}", hosts.count_min)));
}

}  // namespace teson::controller

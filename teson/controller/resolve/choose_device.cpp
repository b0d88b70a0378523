#include <cstddef>
#include <string>

#include <fmt/format.h>

#include "teson/console/output.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/local_gpus.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/model_kind.h"

namespace teson::controller {
namespace {

// `over_hosts`: the run uses several machines, whose workers look for themselves.
Result<std::string> find_device(job::Config& config, bool over_hosts) {
  using enum job::DeviceKind;
  auto& device = config.train.device;
  const bool is_wanted = device == cuda;
  const bool debugs = config.train.engine == job::EngineKind::debug;
  if (device == cpu || debugs || (!is_wanted && !hosts::has_gpu_driver())) {
    device = cpu;
    return "";
  }
  if (is_wanted && over_hosts) return hosts::list_gpus();
  const std::string python = job::is_script(config) ? hosts::model_python(config).value_or("") : "";
  TESON_TRY(std::string found, hosts::describe_gpus(python));
  const std::size_t first_gpu = found.find("GPU 0: ");
  if (first_gpu != std::string::npos) {
    device = cuda;
    console::tell(found.substr(first_gpu) + "\n");
    return found;
  }
  device = cpu;
  for (std::size_t end = 0; (end = found.find('\n')) != std::string::npos;)
    found.replace(end, 1, ", ");
  if (!is_wanted) {
    console::tell(fmt::format("training on CPUs, although there is a GPU driver: {}\n", found));
    return "";
  }
  return fail(
      ErrorKind::invalid,
      fmt::format("train.device = \"cuda\", and this machine has: {}. docs/guides/gpu.md says what "
                  "it takes; --set train.device=cpu trains on CPUs",
                  found));
}

}  // namespace

Result<void> choose_device(Draft& draft) {
  if (!recovery_policy(draft.config).owns_ranks) return {};  // the script chooses
  job::TrainSection& train = draft.config.train;
  hosts::HostsWanted& hosts = draft.hosts;
  const bool was_open = train.device == job::DeviceKind::automatic;
  TESON_TRY(draft.gpus, find_device(draft.config, hosts.count > 0));
  // What was chosen, or kept from before, may not be able to do all the rest.
  TESON_TRY_VOID(job::validate_config(draft.config, "the configuration"));
  if (was_open) choose_engine(draft.config, std::nullopt);
  const bool on_gpu = train.device == job::DeviceKind::cuda;
  hosts.keeps = {.compute = train.compute == job::Compute::automatic,
                 .fused_kernels = !train.fused_kernels};
  if (on_gpu && !job::is_script(draft.config)) train.fused_kernels = train.fuses();
  train.compute = job::choose_compute(train.compute, on_gpu);
  if (!on_gpu && was_open && !hosts::has_gpu_driver() && (!hosts.names.empty() || hosts.from_here))
    console::tell(
        "training on CPUs, since this host has no GPU; --gpus-per-node uses the nodes'\n");
  if (!on_gpu || hosts.count > 0 || hosts.gpus_per_node <= hosts::count_gpus(draft.gpus)) return {};
  return fail(ErrorKind::invalid,
              fmt::format("expected {} GPUs (--gpus-per-node), but found fewer:\n{}",
                          hosts.gpus_per_node, draft.gpus));
}

}  // namespace teson::controller

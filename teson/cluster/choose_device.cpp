#include "teson/cluster/choose_device.h"

#include <cstddef>
#include <cstdlib>
#include <filesystem>
#include <string>

#include <fmt/format.h>

#include "teson/cluster/installed_torch.h"
#include "teson/cluster/launchers/pod_gpus.h"
#include "teson/cluster/programs.h"
#include "teson/console/output.h"
#include "teson/job/model_kind.h"

namespace teson::cluster {

// To load libtorch, which knows more, takes a second.
bool has_gpu_driver() {
  std::error_code code;
  return std::getenv("TESON_DEVICE_PLUGIN") != nullptr ||
         std::filesystem::exists("/dev/nvidiactl", code) ||
         std::filesystem::exists("/dev/kfd", code);
}

job::DeviceKind presumed_device(const job::Config& config, const std::optional<job::Config>& before,
                                bool has_gpus) {
  using enum job::DeviceKind;
  if (config.train.device != automatic) return config.train.device;
  // Before there was a choice, all runs were on CPUs.
  if (before) return before->train.device == cuda ? cuda : cpu;
  return has_gpus && job::supports(config, job::Feature::default_gpus) ? cuda : automatic;
}

namespace {

Result<std::string> list_local_devices() {
  TESON_TRY(const auto command, worker_command({"devices"}));
  return output_of(command);
}

Result<std::string> find_device(job::Config& config, bool over_hosts) {
  using enum job::DeviceKind;
  auto& device = config.train.device;
  const bool is_wanted = device == cuda;
  const bool debugs = config.train.engine == job::EngineKind::debug;
  if (device == cpu || debugs || (!is_wanted && !has_gpu_driver())) {
    device = cpu;
    return "";
  }
  if (!is_wanted && !job::supports(config, job::Feature::default_gpus)) {
    console::tell(
        "training on CPUs, although there is a GPU driver: a Python model.module uses GPUs once "
        "train.route or train.device is set\n");
    device = cpu;
    return "";
  }
  if (is_wanted && over_hosts)
    return has_gpu_driver() ? list_local_devices().value_or("") : published_pod_gpus().value_or("");
  TESON_TRY(std::string found, list_local_devices());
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
      fmt::format("train.device = \"cuda\", and this machine has: {}. docs/gpu.md says what "
                  "it takes; --set train.device=cpu trains on CPUs",
                  found));
}

}  // namespace

Result<std::string> choose_device(job::Config& config, bool over_hosts) {
  TESON_TRY(std::string gpus, find_device(config, over_hosts));
  // What was chosen, or kept from before, may not be able to do all the rest.
  TESON_TRY_VOID(job::validate_config(config, "the configuration"));
  return gpus;
}

void choose_engine(job::Config& config, const std::optional<job::Config>& before) {
  using enum job::EngineKind;
  auto& train = config.train;
  const bool in_cpp =
      job::model_kind(config) == job::ModelKind::cpp_module && train.engine != debug;
  if (in_cpp && train.device == job::DeviceKind::automatic) return;
  if (in_cpp && train.device == job::DeviceKind::cuda) {
    const bool needs_graph =
        train.recompute == job::Recompute::full || config.cluster.workers_per_lane() > 1 ||
        (config.cluster.shards > 1 && config.cluster.share != job::Share::update);
    // Releases that always ran eagerly on GPUs recorded "graph" too, but no train.recompute.
    const bool ran_eagerly =
        before && before->train.device == job::DeviceKind::cuda && !before->train.recompute;
    if (needs_graph) {
      train.engine = train.engine.value_or(graph);
    } else if (ran_eagerly || (!before && !train.engine)) {
      train.engine = eager;
    }
    train.recompute = train.recompute.value_or(job::Recompute::selective);
  }
  // A run that records no engine is older than the graph.
  if (!train.engine)
    train.engine = before && before->train.engine.value_or(eager) == eager ? eager : graph;
}

int count_gpus(const std::string& devices) {
  int gpus = 0;
  while (devices.find(fmt::format("GPU {}: ", gpus)) != std::string::npos)
    ++gpus;
  return gpus;
}

}  // namespace teson::cluster

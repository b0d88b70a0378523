#include <optional>

#include "teson/base/parse_number.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/programs.h"
#include "teson/job/model_kind.h"
#include "teson/job/recompute.h"

namespace teson::cluster {

job::DeviceKind presumed_device(const job::Config& config, const std::optional<job::Config>& before,
                                bool has_gpus) {
  using enum job::DeviceKind;
  if (config.train.device != automatic) return config.train.device;
  // Before there was a choice, all runs were on CPUs.
  if (before) return before->train.device == cuda ? cuda : cpu;
  return has_gpus && job::supports(config, job::Feature::default_gpus) ? cuda : automatic;
}

void choose_engine(job::Config& config, const std::optional<job::Config>& before) {
  using enum job::EngineKind;
  if (job::is_script(config)) return;
  auto& train = config.train;
  const bool in_cpp =
      job::model_kind(config) == job::ModelKind::cpp_module && train.engine != debug;
  if (in_cpp && train.device == job::DeviceKind::automatic) return;
  if (in_cpp && train.device == job::DeviceKind::cuda) {
    const bool needs_graph =
        job::recomputed_blocks(train.recompute) > 0 || config.cluster.workers_per_lane() > 1 ||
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

Result<void> keep_choices(job::Config& config, const std::optional<job::Config>& before) {
  auto& train = config.train;
  train.device =
      presumed_device(config, !recovery_policy(config).owns_ranks ? std::nullopt : before,
                      own_launcher().has_requested_gpus());
  if (before && train.compute == job::Compute::automatic) train.compute = before->train.compute;
  if (before && before->train.device == job::DeviceKind::cuda && !train.fused_kernels &&
      !job::is_script(config))
    train.fused_kernels = before->train.fused_kernels.value_or(false);
  choose_engine(config, before);
  if (!before || !job::is_python_model(config) || !job::is_python_model(*before)) return {};
  // With a route, the module is built in another way, and frozen weights might get other values.
  if (!before->train.route && train.route == job::Route::compiler) {
    return fail(ErrorKind::invalid,
                "train.route: this run began without a route, and stays eager; leave the key out, "
                "or continue in a new run whose train.init_from names this one");
  }
  if (!before->train.route || train.route.value_or(job::Route::automatic) == job::Route::automatic)
    train.route = before->train.route;
  if (!config.data.dataset_size && config.data.dataset == before->data.dataset)
    config.data.dataset_size = before->data.dataset_size;
  if (!config.data.packing && before->data.packing == false) config.data.packing = false;
  if (!config.data.document_masking && before->data.document_masking == false)
    config.data.document_masking = false;
  return {};
}

}  // namespace teson::cluster

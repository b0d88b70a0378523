#include <algorithm>
#include <optional>

#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/controller/resolve/unseeded.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/job/model_kind.h"
#include "teson/job/recompute.h"

namespace teson::controller {

job::DeviceKind presumed_device(const job::Config& config, const std::optional<job::Config>& before,
                                bool has_gpus) {
  using enum job::DeviceKind;
  if (config.train.device != automatic) return config.train.device;
  // Before there was a choice, all runs were on CPUs.
  if (before) return before->train.device == cuda ? cuda : cpu;
  return has_gpus ? cuda : automatic;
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
    if (!train.engine && (needs_graph || !before)) train.engine = needs_graph ? graph : eager;
    train.recompute = train.recompute.value_or(job::Recompute::selective);
  }
  if (!train.engine) train.engine = before && before->train.engine == eager ? eager : graph;
}

Result<void> keep_choices(job::Config& config, const std::optional<job::Config>& before) {
  auto& train = config.train;
  train.device =
      presumed_device(config, !recovery_policy(config).owns_ranks ? std::nullopt : before,
                      hosts::own_launcher().has_requested_gpus());
  if (before && train.compute == job::Compute::automatic) train.compute = before->train.compute;
  if (before && before->train.device == job::DeviceKind::cuda && !train.fused_kernels &&
      !job::is_script(config))
    train.fused_kernels = before->train.fused_kernels.value_or(false);
  choose_engine(config, before);
  choose_seed(config, before);
  if (before) config.data.drawn = before->data.drawn;
  if (!config.data.keep_duplicates && (before || job::has_corpus(config)))
    config.data.keep_duplicates = before ? before->data.keep_duplicates : true;
  if (before && config.batch.fit_conversations == true)
    config.batch.sequence_length =
        std::max(config.batch.sequence_length, before->batch.sequence_length);
  if (!job::is_python_model(config)) return {};
  train.route = train.route.value_or(job::Route::automatic);
  if (!before || !job::is_python_model(*before)) return {};
  if (!before->train.route || before->train.plain_build == true) {
    if (train.route == job::Route::compiler) {
      return fail(
          ErrorKind::invalid,
          "train.route: this run began without a route, and stays eager; leave the key out, "
          "or continue in a new run whose train.init_from names this one");
    }
    train.route = job::Route::hooks;
    train.plain_build = true;
  }
  if (train.route == job::Route::automatic) train.route = before->train.route;
  if (!config.data.dataset_size && config.data.dataset == before->data.dataset)
    config.data.dataset_size = before->data.dataset_size;
  if (!config.data.packing && before->data.packing == false) config.data.packing = false;
  if (!config.data.document_masking && before->data.document_masking == false)
    config.data.document_masking = false;
  return {};
}

}  // namespace teson::controller

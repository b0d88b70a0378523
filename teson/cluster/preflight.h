#pragma once

#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/plan/pass_memory.h"

namespace teson::cluster {

/// What a run should be told of before it begins, though it can begin: a sentence each, with what
/// to do. The folder of checkpoints exists.
std::vector<std::string> preflight_warnings(const job::Config& config);
/// One of them: the keys that are set, but that optimizer.schedule does not use. May be empty.
std::string unused_keys_warning(const job::OptimizerSection& optimizer);

/// Chooses train.recompute, unless it is given, so that a worker needs no more memory by its plan
/// (teson/plan) than train.memory_budget; or, without one, so that all workers fit into this
/// machine. `invalid`, with who needs what, if nothing helps. `hosts`: others to train on, whose
/// memory nobody knows yet; 0: this machine alone. For GPUs, see gpu_preflight.h.
Result<void> fit_memory(job::Config& config, int hosts, const plan::Model& model,
                        const plan::DryRun& dry_run);
/// The same for the built-in model. It does nothing for a model.module.
Result<void> fit_memory(job::Config& config, int hosts);

}  // namespace teson::cluster

#pragma once

#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/job/config.h"
#include "teson/plan/pass_memory.h"

namespace teson::cluster {

/// A Python model as the planner needs it. A dry run for another batch.sequences exports the model
/// again, without weights, into a temporary folder that lives as long as `dry_run`.
struct PythonPlan {
  plan::Model model;
  plan::DryRun dry_run;
  bool recomputes = false;  ///< the model asks for activation checkpointing
};

/// For a job without a run: exports the model first. train.device and train.compute must be
/// settled.
Result<PythonPlan> plan_python_model(const job::Config& config, const std::stop_token& stop = {});

/// For a run's Python model with a train.route, after prepare_python_model.
Result<PythonPlan> plan_prepared_model(const job::Config& config, const std::stop_token& stop);

/// fit_memory or fit_gpu_memory for a run's Python model, after prepare_python_model. It does
/// nothing for other models, or without a train.route.
Result<void> fit_python_model(job::Config& config, int hosts, GpuCheck check,
                              const std::stop_token& stop);

/// fit_gpu_memory for a Python model that is about to be submitted. A model that cannot be built on
/// this host passes, and so does one whose data might take long to load.
Result<std::string> check_python_submission(job::Config config, GpuCheck check,
                                            const std::stop_token& stop);

}  // namespace teson::cluster

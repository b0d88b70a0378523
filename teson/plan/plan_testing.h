#pragma once

#include "teson/plan/plan.h"

namespace teson::plan {

/// make_plan for the built-in model of `config`.
inline Result<Plan> make_plan(const job::Config& config, Device device, int machines = 1,
                              const DryRun& dry_run = {}, bool is_resumed = false) {
  TESON_TRY(const auto shape, job::model_shape(config));
  return make_plan(config, {describe_llama(config, shape), dry_run}, device, machines, is_resumed);
}

}  // namespace teson::plan

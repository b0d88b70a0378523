#pragma once

#include <cstdint>
#include <string_view>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::job {

/// What a job's workers run. It is derived from the configuration and never recorded.
enum class ModelKind : std::uint8_t {
  built_in,         ///< our own Llama, Mistral or Qwen
  cpp_module,       ///< the program that model.module names
  python_compiled,  ///< exported to our graph
  python_hooks,     ///< run eagerly, and sharded by hooks on its modules
  script,           ///< any model in a script that has its own loop: `teson launch`
};

/// Resolving a job may still change the answer: train.route = "auto" counts as compiled until the
/// export has been tried, and train.init_from as built in until its architecture has been read.
ModelKind model_kind(const Config& config);

inline bool is_built_in(const Config& config) {
  return model_kind(config) == ModelKind::built_in;
}

/// What some kinds of model, or some values of train.engine, cannot do.
enum class Feature : std::uint8_t {
  sharded_gradients,
  model_parallelism,
  overlap,  ///< a pass tells which gradients are final before it ends
  full_recompute,
  conversations,
  lora,
  python_functions,
  generation,
  memory_check,  ///< and automatic buckets: the parameters are known before workers start
  plan_command,
  graph_command,
  debugging,
};

/// The feature's name in messages and in docs/reference/features.md.
std::string_view to_string(Feature feature);

bool supports(const Config& config, Feature feature);
/// `invalid` unless the job supports the feature. The message names the cause and a remedy.
Result<void> require(const Config& config, Feature feature);

}  // namespace teson::job

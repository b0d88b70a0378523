#pragma once

#include <string>

#include "teson/job/config.h"

namespace teson::job {

/// What makes the batches of a job that has no corpus, as FILE.py:NAME.
inline const std::string& batch_source(const Config& config) {
  return config.data.dataset.empty() ? config.data.function : config.data.dataset;
}

/// Whether checkpoints get a validation loss.
inline bool has_validation(const Config& config) {
  const DataSection& data = config.data;
  if (config.train.evaluate_batches == 0 || is_script(config)) return false;
  if (!data.function.empty()) return !data.validation_function.empty();
  return data.dataset.empty() || !data.validation_dataset.empty() || data.validation_fraction > 0;
}

}  // namespace teson::job

#pragma once

#include "teson/base/error.h"
#include "teson/engine/passes/bound_model.h"
#include "teson/graph/graph.h"
#include "teson/job/config.h"

namespace teson::apps {

/// The job with a built-in model whose context, and so its RoPE tables, end with a sequence.
inline job::Config with_training_context(job::Config config) {
  config.model.context = config.batch.sequence_length;
  return config;
}

/// Captures one microbatch of the job's built-in model, at full size and without its weights.
Result<engine::CapturedModel> capture_llama(const job::Config& config, graph::Target target,
                                            bool training);

}  // namespace teson::apps

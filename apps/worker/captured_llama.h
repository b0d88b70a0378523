#pragma once

#include "teson/base/error.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/graph/graph.h"
#include "teson/job/config.h"

namespace teson::apps {

/// Captures one microbatch of the job's built-in model, at full size and without its weights.
Result<engine::CapturedModel> capture_llama(const job::Config& config, graph::Target target,
                                            bool training);

}  // namespace teson::apps

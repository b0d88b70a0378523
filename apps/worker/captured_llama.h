#pragma once

#include "teson/base/error.h"
#include "teson/graph/graph.h"
#include "teson/job/config.h"
#include "teson/train/flat_layout.h"

namespace teson::apps {

struct CapturedLlama {
  graph::Graph graph;  ///< before any pass
  train::FlatLayout layout;
};

/// Captures one microbatch of the job's built-in model, at full size and without its weights.
Result<CapturedLlama> capture_llama(const job::Config& config, graph::Target target, bool training);

}  // namespace teson::apps

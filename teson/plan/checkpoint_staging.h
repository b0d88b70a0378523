#pragma once

#include "teson/base/url.h"
#include "teson/job/config.h"

namespace teson::plan {

/// Whether a CPU worker writes checkpoints from a staging copy of its state. Otherwise the writer
/// reads the live state during the next step, whose update waits for it. The automatic timer bounds
/// that cost, but a schedule of the user's may leave no time for it, and a bucket may stall.
inline bool stages_checkpoints(const job::Config& config) {
  const job::CheckpointSection& checkpoint = config.checkpoint;
  return is_url(checkpoint.dir) ||
         (checkpoint.interval != "auto" && checkpoint.interval != "off") ||
         (checkpoint.every > 0 && checkpoint.every < config.train.steps);
}

}  // namespace teson::plan

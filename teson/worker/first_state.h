#pragma once

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/replica.h"

namespace teson::worker {

/// Takes what a run begins with from train.init_from, if it names a model (weights/model_source.h):
/// weights by the names of their parameters, with train.init_optimizer the moments, too. `invalid`
/// if it is another model. Does nothing where Python has read that model as it built the module.
Result<void> load_first_state(const job::Config& config, train::Replica& replica);

}  // namespace teson::worker

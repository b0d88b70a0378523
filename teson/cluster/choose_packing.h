#pragma once

#include <stop_token>

#include "teson/base/error.h"
#include "teson/data/prepare.h"
#include "teson/job/config.h"

namespace teson::cluster {

/// Tries whether a Python model keeps packed conversations apart (python/teson/models/trial.py),
/// and if it does not, sets data.packing to false and says what that costs. `invalid` if the job
/// insists on what the model cannot do. Reads no weights. For a new run only: one that has begun
/// keeps its packing.
Result<void> choose_packing(job::Config& config, const data::PreparedCorpus& corpus,
                            const std::stop_token& stop);

}  // namespace teson::cluster

#pragma once

#include <cstdint>

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"
#include "teson/train/state/training_state.h"

namespace teson::train {

/// What every checkpoint says of its run and its counters.
checkpoint::Meta meta_of(const job::Config& config, const TrainingState& state);
Result<void> read_counters(const checkpoint::Reader& checkpoint, TrainingState& state);
Result<std::int64_t> counter_of(const checkpoint::Reader& checkpoint, const char* name);

/// `invalid` for a checkpoint of another run, since a folder may be shared by mistake.
Result<void> check_same_run(const checkpoint::Reader& checkpoint, const job::Config& config);

}  // namespace teson::train

#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/train/sharding/shared_arrays.h"

namespace teson::train {

/// For ranks on one host: weights and the gradients of lanes lie in memory that all of them map, so
/// nothing is sent. Together. Null, at all ranks alike, where that cannot be: see
/// open_group_memory.
///
/// All weights are in memory once, and each rank writes its shard of them in place. It meets nobody
/// who reads them:
/// - A lane's last pass returns only after all ranks have ended theirs, and ranks write between
///   lanes alone: an update, a checkpoint, the state that a learner gets, a model to begin with.
/// - Between lanes digests and hashes read weights. Whoever has taken one then waits for the others
///   in a call of the group, before the next order to write can come.
/// - weights_changed() ends a write: it returns once all ranks have written.
Result<std::unique_ptr<SharedArrays>> mapped_arrays(const SharedArrays::Parts& parts);

}  // namespace teson::train

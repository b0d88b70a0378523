#pragma once

#include <functional>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/column.h"
#include "teson/train/state/training_state.h"

namespace teson::train {

/// Brings the learners of an epoch level: each donor sends its share of every array to each
/// learner; the learner checks the shares' digests and that all donors are at the same (step,
/// chain), and only then changes the numbers in `state`. Every rank is one or the other. All
/// ranks pass the same two lists (ranks of the communicator, ascending, disjoint; at least one
/// donor). Blocks until this rank's part is done; calls `on_progress` after every few megabytes.
/// Errors: those of the communicator; `failed` at a learner when a share is damaged or donors
/// differ (its arrays are then undefined, it is still a learner).
Result<void> transfer_state(const Column& column, const std::vector<int>& donors,
                            const std::vector<int>& learners, Arrays& arrays, TrainingState& state,
                            const std::function<void()>& on_progress);

}  // namespace teson::train

#pragma once

#include "teson/base/error.h"
#include "teson/train/parallel/column.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// A collective of the group: connects each rank's column for the epoch of `order`.
///
/// A transport that breaks is reported to the lighthouse, which tries a new epoch once and then
/// expels the member that most reports name. Only a learner that cannot connect fails by itself,
/// since it has no state to lose.
Result<void> open_column(Column& column, const quorum::StartOrder& order, const Connect& connect,
                         const Participant& replica, Membership& membership);

/// A collective of the group. Aborting NCCL can take seconds, which must not count as a hang.
void close_column(Column& column, const Participant& replica, Membership& membership);

}  // namespace teson::train

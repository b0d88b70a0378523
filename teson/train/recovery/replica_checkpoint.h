#pragma once

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/train/recovery/state_loan.h"
#include "teson/train/replica.h"

namespace teson::train {

// A rank saves and loads only its own shard. The format does not depend on the mesh.

checkpoint::Meta checkpoint_meta(const Replica& replica);
/// Copies the shard into the memory of `copy`, which is empty. With a `loan`, which needs arrays in
/// host memory, weights and moments are lent instead.
checkpoint::StateCopy checkpoint_state(const Replica& replica, checkpoint::StateCopy copy = {},
                                       StateLoan* loan = nullptr);

/// A collective: resumes from a checkpoint. One of another run is `invalid`.
Result<void> load_checkpoint(Replica& replica, const checkpoint::Reader& checkpoint);
/// A collective: takes the weights and moments of another run, for train.init_optimizer. Another
/// model or optimizer is `invalid`.
Result<void> begin_with(Replica& replica, const checkpoint::Reader& checkpoint);

}  // namespace teson::train

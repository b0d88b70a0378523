#pragma once

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/train/replica.h"

namespace teson::train {

// A rank saves and loads only its own shard. The format does not depend on the mesh.

checkpoint::Meta checkpoint_meta(const Replica& replica);
/// Copies the shard into the memory of `copy`, which is empty. `is_last`: the state will not change
/// again, so moments in host memory need no copy.
checkpoint::StateCopy checkpoint_state(const Replica& replica, checkpoint::StateCopy copy = {},
                                       bool is_last = false);

/// A collective: resumes from a checkpoint. One of another run is `invalid`.
Result<void> load_checkpoint(Replica& replica, const checkpoint::Reader& checkpoint);
/// A collective: takes the weights and moments of another run, for train.init_optimizer. Another
/// model or optimizer is `invalid`.
Result<void> begin_with(Replica& replica, const checkpoint::Reader& checkpoint);

}  // namespace teson::train

#pragma once

#include <filesystem>

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"

namespace teson::weights {

/// Opens a checkpoint by its own folder, or the newest whole one of a run's; damaged ones are told
/// of on standard error. `invalid` if there is none. `folder` may be a URL, or RUN/best for the
/// lowest validation loss. `what` is verified to choose a run's newest; in a bucket, only sizes
/// are.
Result<checkpoint::Reader> open_checkpoint(const std::filesystem::path& folder,
                                           checkpoint::Verify what = checkpoint::Verify::weights);

}  // namespace teson::weights

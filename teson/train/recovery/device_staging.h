#pragma once

#include <span>
#include <vector>

#include "teson/checkpoint/checkpoint.h"
#include "teson/train/arrays.h"
#include "teson/train/recovery/state_loan.h"

namespace teson::train {

/// A range of the state on a device, and its place in a checkpoint's host memory.
struct StagedRange {
  std::span<const float> from;
  float* to = nullptr;
};

/// Returns the copy of `ranges`, for the writer's thread to run. It reads the state as the work
/// that is queued now leaves it, on a stream of its own, and so overlaps the next passes. The
/// ranges must not change until `loan` has no unread bytes, or is recalled.
///
/// The bytes pass through a few small pinned buffers. Pinning the whole copy would take seconds.
checkpoint::StateCopy::Fill stage_from_device(Arrays& arrays, StateLoan& loan,
                                              const std::vector<StagedRange>& ranges);

}  // namespace teson::train

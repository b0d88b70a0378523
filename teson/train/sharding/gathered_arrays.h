#pragma once

#include <memory>

#include "teson/train/sharding/shared_arrays.h"

namespace teson::train {

/// For ranks on several hosts: each has arrays of its own, and they send each other weights and
/// gradients.
std::unique_ptr<SharedArrays> gathered_arrays(const SharedArrays::Parts& parts);

}  // namespace teson::train

#pragma once

#include <memory>

#include "teson/cuda/gpu.h"
#include "teson/train/parallel/side_stream.h"

namespace teson::train {

/// A stream of high priority from torch's pool.
std::unique_ptr<SideStream> pooled_stream(const cuda::Gpu& gpu);

}  // namespace teson::train

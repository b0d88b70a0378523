#pragma once

#include <atomic>
#include <cstdint>

namespace teson::train {

/// The number of samples in the batch that data.function has made last in this process. Python sets
/// it during a pass, and LaneRunner reads it afterwards. It stays 0 for other data.
inline std::atomic<std::int64_t> function_batch_size = 0;

}  // namespace teson::train

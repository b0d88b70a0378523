#pragma once

#include <cstdint>
#include <functional>

namespace teson::graph {

/// Calls work(begin, end) for ranges that cover [0, count), on libtorch's threads. There is
/// at most one range per thread, and per `grain` items. The first exception is rethrown.
///
/// Use this instead of at::parallel_for. That is inline, and serial unless it is compiled
/// with OpenMP, which could load a second OpenMP runtime beside libtorch's.
void parallel_for(std::int64_t count, std::int64_t grain,
                  const std::function<void(std::int64_t begin, std::int64_t end)>& work);

}  // namespace teson::graph

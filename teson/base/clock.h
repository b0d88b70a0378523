#pragma once

#include <chrono>
#include <cstdint>

namespace teson {

using Duration = std::chrono::nanoseconds;
/// An instant of the machine's monotonic clock, in nanoseconds. Comparable between processes of one
/// host (CLOCK_MONOTONIC).
using Instant = std::chrono::time_point<std::chrono::steady_clock, Duration>;

/// What the calling thread's clock shows: the machine's, or that of a simulation (base/world.h).
Instant now();
/// Nanoseconds since 1970, for records that people read and for hosts that have no clock in common.
std::int64_t wall_ns();

inline double to_ms(Duration duration) {
  return std::chrono::duration<double, std::milli>(duration).count();
}
inline double to_seconds(Duration duration) {
  return std::chrono::duration<double>(duration).count();
}
inline Duration from_seconds(double seconds) {
  return std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds));
}

}  // namespace teson

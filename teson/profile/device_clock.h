#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "teson/base/clock.h"

namespace teson::profile {

/// Tells when a device gets to places in its streams. One thread at a time; nothing is thrown.
class DeviceClock {
 public:
  virtual ~DeviceClock() = default;

  /// Queues an event on the current stream, without waiting. Returns its number, counted from 0.
  virtual std::size_t mark() = 0;

  struct Reached {
    Instant at{};            ///< by the host's clock
    std::size_t stream = 0;  ///< 0: the compute stream
  };
  /// When the device reached each mark; nothing for those that it has not within `patience`.
  virtual std::vector<std::optional<Reached>> read(Duration patience) = 0;
};

}  // namespace teson::profile

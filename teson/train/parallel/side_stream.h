#pragma once

#include <cstddef>
#include <functional>

#include "teson/base/error.h"

namespace teson::train {

class Transport;

/// A device stream for work that overlaps that of the current stream, the *compute stream*. Only
/// join() makes the host wait. Errors of the device are thrown. One thread.
class SideStream {
 public:
  virtual ~SideStream() = default;

  /// Records an event on the compute stream.
  virtual void mark() = 0;
  /// Calls `enqueue` with this stream as the current one, behind the oldest mark not yet used.
  virtual Result<void> run(const std::function<Result<void>()>& enqueue) = 0;
  /// How many runs the device has not finished.
  virtual std::size_t in_flight() = 0;
  /// Whether the compute stream has passed all marks.
  virtual bool has_passed_marks() = 0;
  /// Transport::wait for this stream. Whatever the outcome, the compute stream then follows it,
  /// and unused marks are forgotten.
  virtual Result<void> join(Transport& transport) = 0;
};

}  // namespace teson::train

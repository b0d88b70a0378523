#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "teson/actor/endpoints.h"

namespace teson::job {

/// In a stack, it stands between the Python frames, if there are any, and the native ones.
inline constexpr std::string_view native_frames_mark = "native:\n";
/// It stands before the native frames if any of Python's threads waits for an HTTP response.
inline constexpr std::string_view awaits_server_mark = "a thread waits for a server\n";

/// An actor of a worker. It answers even if the step loop hangs.
class Diagnostics {
 public:
  virtual ~Diagnostics() = default;
  /// Of the main thread of each of its ranks: one frame a line, innermost first.
  virtual std::vector<std::string> stacks() = 0;
  /// Checks that the worker sees its controller's lease at `url`, and has all rights there.
  virtual Result<void> probe_bucket(const std::string& url) = 0;

  using endpoints = actor::Endpoints<&Diagnostics::stacks, &Diagnostics::probe_bucket>;
};

}  // namespace teson::job

#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include <sys/types.h>

#include "teson/base/clock.h"
#include "teson/base/error.h"

namespace teson::controller {

/// At most one child process, which is polled and never waited for. It is in a process group of
/// its own, which is killed at its deadline or with this object. One thread.
class BackgroundCommand {
 public:
  BackgroundCommand() = default;
  BackgroundCommand(const BackgroundCommand&) = delete;
  BackgroundCommand& operator=(const BackgroundCommand&) = delete;
  ~BackgroundCommand() { kill(); }

  /// Kills the previous one. Its output is dropped, and its errors are appended to `log`.
  Result<void> start(const std::vector<std::string>& words, const std::string& input,
                     const std::filesystem::path& log, Instant deadline = Instant::max());
  /// An error, once, if it has failed.
  Result<void> poll();
  bool is_running() const { return pid_.has_value(); }
  void kill();

 private:
  std::optional<pid_t> pid_;
  std::string program_;
  Instant deadline_{};
};

}  // namespace teson::controller

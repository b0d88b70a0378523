#pragma once

#include <filesystem>
#include <map>
#include <memory>

#include "teson/base/error.h"
#include "teson/base/storage_thread.h"

namespace teson::actor {

namespace detail {
class Launcher;
}

/// Lets child processes log while their logs' storage does not answer. They append to a file in
/// memory, the *spool*, which is copied to the log every few milliseconds. A log notes the bytes
/// that had to be dropped. Threads: any.
class LogRelay {
 public:
  LogRelay();
  /// Waits until all is copied.
  ~LogRelay();
  LogRelay(const LogRelay&) = delete;
  LogRelay& operator=(const LogRelay&) = delete;

  /// Returns the path to append to instead of `log`. If the storage refuses `log`, it returns that,
  /// so that the caller meets the error.
  std::filesystem::path spool_for(const std::filesystem::path& log);
  /// Copies now, and waits for that unless the storage stalls.
  void flush();

 private:
  struct Spool {
    Fd memory;
    std::shared_ptr<Fd> log;
    off_t taken = 0;
    std::size_t dropped_bytes = 0;
  };
  void copy();

  StorageThread storage_;
  Mutex mutex_;
  Condition changed_;
  bool is_ending_ = false;
  std::map<std::filesystem::path, Spool> spools_;
  Thread thread_;
};

/// An entry of ProcOptions::environment that asks a relaying launcher to relay the process's log.
inline constexpr const char* relay_log_request = "TESON_RELAY_LOG";

/// For SystemOptions and HostAgentOptions.
std::shared_ptr<detail::Launcher> relaying_launcher();

}  // namespace teson::actor

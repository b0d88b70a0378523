#pragma once

#include <atomic>
#include <cstdint>
#include <mutex>
#include <optional>
#include <stop_token>
#include <string>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/data/python_helper.h"
#include "teson/job/config.h"

namespace teson::controller {

/// For a run whose checkpoint.dir is a URL: holds the prefix's lease, and keeps a copy of the run's
/// records there. A child process does the work (python/teson/storage/mirror.py), so that only
/// `open` and `close` wait for the bucket. The session's thread, unless noted.
class RunMirror {
 public:
  RunMirror(const job::Config& config, std::stop_token stop);
  RunMirror(const RunMirror&) = delete;
  RunMirror& operator=(const RunMirror&) = delete;
  ~RunMirror() { close(); }

  /// Takes the lease, tries the bucket, and restores the run's folder unless it starts `anew`.
  /// `invalid` if the prefix is another run's.
  Result<void> open(bool anew);
  /// Begins to upload, once the folder has been accepted as this run's.
  Result<void> start();
  /// To be called often. Returns a new warning, or nothing; an error if the lease is lost.
  Result<std::string> tick();
  /// Uploads the rest, and releases the lease.
  void close();

  /// The records on disk now end with this step.
  void recorded(std::int64_t step) { recorded_ = step; }
  /// Whether the bucket's records include this step; if not, they soon will. Threads: any.
  Result<bool> covers(std::int64_t step);

 private:
  Result<nlohmann::json> ask(const char* action, nlohmann::json request);

  const std::string url_, folder_;
  const std::stop_token stop_;
  std::atomic<std::int64_t> recorded_ = 0;
  Instant next_look_{};
  std::string problem_;  ///< that was told last
  std::mutex mutex_;
  std::optional<data::PythonHelper> helper_;  ///< under the mutex; none after an error
};

}  // namespace teson::controller

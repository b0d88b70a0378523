#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/base/storage_thread.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

/// The hosts on which a run has failed. They are kept for a day in its folder, so that later
/// sessions avoid them and SLURM can exclude them (docs/formats/run_folder.md). One thread.
class BadHosts {
 public:
  struct Entry {
    std::int64_t seconds = 0;  ///< since 1970
    std::int64_t step = 0;     ///< the furthest that the run had committed
    std::string reason;
  };

  static constexpr const char* file_name = "bad_hosts.tsv";

  /// Reads the run's file. Damaged lines are skipped: such a host only gets another chance.
  /// With `storage`, later calls go by memory while that stalls, and their changes are saved later.
  explicit BadHosts(const job::RunPaths& paths, const char* name = file_name,
                    StorageThread* storage = nullptr);

  /// Forgets hosts whose day is over, or whose lines the user has deleted.
  void reload();

  const std::map<std::string, Entry>& entries() const { return entries_; }
  std::set<std::string> names() const;
  Result<void> add(const std::string& host, std::int64_t step, const std::string& reason);

  /// Until the run gets past the step at which a host failed, the fault may be the job's.
  int suspects(std::int64_t step) const;
  /// It was the job's.
  Result<void> acquit_suspects(std::int64_t step);
  Result<void> acquit(const std::set<std::string>& hosts);

 private:
  Result<void> save();

  StorageThread* storage_ = nullptr;
  std::filesystem::path file_;
  std::map<std::string, Entry> entries_;
  std::shared_ptr<bool> is_saved_ = std::make_shared<bool>(true);  ///< set by the storage's task
};

/// Reads lines of HOST, SECONDS, STEP and REASON, separated by tabs.
std::map<std::string, BadHosts::Entry> parse_bad_hosts(std::string_view text);

}  // namespace teson::controller

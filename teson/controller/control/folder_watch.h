#pragma once

#include <atomic>
#include <optional>

#include "teson/base/storage_thread.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

/// Notices that the run folder has moved, or that its storage does not answer, and reports a long
/// stall. One thread, the controller's.
class FolderWatch {
 public:
  /// Both outlive it.
  FolderWatch(const job::RunFolder& folder, RunJournal& journal)
      : folder_(folder), journal_(journal) {}

  /// Returns whether the storage stalls.
  bool tick();
  bool is_in_place() const { return is_in_place_; }

 private:
  const job::RunFolder& folder_;
  RunJournal& journal_;
  std::optional<Instant> reported_stall_;  ///< when it began
  std::atomic<bool> is_in_place_ = true;
  StorageThread probe_{StorageThread::Descriptors::shared};
};

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/controller/telemetry/event_file.h"
#include "teson/controller/telemetry/record_file.h"
#include "teson/job/records.h"

namespace teson::controller {

/// Appends to a run's metrics, events and ledger, and copies its curves to TensorBoard. Lines that
/// cannot be written do not stop the run: they are kept until they can. One thread.
class RunRecords {
 public:
  struct Files {
    std::filesystem::path folder;
    std::unique_ptr<StorageThread> storage;
    RecordFile metrics, events, ledger;
  };
  /// `tell` gets a message when writing begins to fail, and when it works again.
  RunRecords(Files files, std::function<void(std::string_view)> tell)
      : files_(std::move(files)), tell_(std::move(tell)) {}

  void write(const job::EventRecord& event);
  /// `goes_back`: it is the first step of a new history.
  void write(const job::StepRecord& step, const job::LedgerLine& ledger, bool goes_back);
  StorageThread& storage() const { return *files_.storage; }
  /// Only this and `finish` wait for a stalled storage.
  void sync_steps();
  /// As RunJournal::switch_run.
  Result<void> exchange(const std::filesystem::path& aside, const std::filesystem::path& back);
  /// Syncs the events, and tells how many lines were never written.
  Result<void> finish();

 private:
  void note_outcome(const Result<void>& written);
  std::int64_t missing_lines() const;
  void plot(std::int64_t step, const std::vector<Scalar>& scalars);
  void write_to_tensorboard(const std::string& record);

  Files files_;
  std::function<void(std::string_view)> tell_;
  bool write_failed_ = false;
  const std::shared_ptr<Fd> tensorboard_ = storage().make<Fd>();
  bool tensorboard_tried_ = false;
};

}  // namespace teson::controller

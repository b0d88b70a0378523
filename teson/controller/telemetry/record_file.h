#pragma once

#include <atomic>
#include <cstdint>
#include <filesystem>
#include <memory>
#include <optional>
#include <string>

#include "teson/base/storage_thread.h"
#include "teson/job/records.h"

namespace teson::controller {

/// A job::RecordWriter on a StorageThread, which outlives it. While the storage stalls, calls
/// succeed, and their work is done later. One thread.
class RecordFile {
 public:
  /// Waits for the storage.
  static Result<RecordFile> open(StorageThread& storage, const std::filesystem::path& path);

  Result<void> write_line(const std::string& line);
  /// Without `patience`, it waits for the storage.
  Result<void> sync(std::optional<Duration> patience = std::nullopt);
  /// The lines that the storage has refused, or that found no room in memory.
  std::int64_t missing() const { return file_->refused + dropped_; }

 private:
  struct File {
    std::optional<job::RecordWriter> writer;
    std::atomic<std::int64_t> refused = 0;

    Result<void> count_refused(Result<void> outcome);
  };
  explicit RecordFile(StorageThread& storage) : storage_(&storage), file_(storage.make<File>()) {}

  StorageThread* storage_;
  std::shared_ptr<File> file_;
  std::int64_t dropped_ = 0;
};

}  // namespace teson::controller

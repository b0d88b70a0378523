#include "teson/controller/telemetry/record_file.h"

namespace teson::controller {

Result<RecordFile> RecordFile::open(StorageThread& storage, const std::filesystem::path& path) {
  RecordFile opened(storage);
  const auto open = [&]() -> Result<void> {
    TESON_TRY(opened.file_->writer, job::RecordWriter::open(path));
    return {};
  };
  if (const auto done = storage.call(open, std::nullopt).value(); !done) return fail(done.error());
  return opened;
}

Result<void> RecordFile::write_line(const std::string& line) {
  if (storage_->is_full()) {
    ++dropped_;
    return fail(ErrorKind::overloaded, "the run folder has stalled too long to keep new records");
  }
  const auto write = [file = file_, line] {
    return file->count_refused(file->writer->write_line(line));
  };
  return storage_->call(write, StorageThread::usual_patience, line.size()).value_or(Result<void>());
}

Result<void> RecordFile::sync(std::optional<Duration> patience) {
  const auto sync = [file = file_] { return file->count_refused(file->writer->sync()); };
  return storage_->call(sync, patience).value_or(Result<void>());
}

Result<void> RecordFile::File::count_refused(Result<void> outcome) {
  refused = writer->missing();
  return outcome;
}

}  // namespace teson::controller

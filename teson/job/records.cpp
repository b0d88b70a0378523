#include "teson/job/records.h"

#include <algorithm>
#include <cerrno>
#include <map>
#include <type_traits>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/job/event_fields.h"
#include "teson/job/record_totals.h"

namespace teson::job {
namespace {

constexpr std::size_t block_bytes = 1 << 16;

/// The length of the file up to and with its last newline.
Result<off_t> end_of_last_line(int fd, off_t size, const std::filesystem::path& path) {
  std::string block;
  for (off_t end = size; end > 0;) {
    const off_t begin = std::max<off_t>(0, end - static_cast<off_t>(block_bytes));
    block.resize(static_cast<std::size_t>(end - begin));
    const ssize_t got = ::pread(fd, block.data(), block.size(), begin);
    if (got != static_cast<ssize_t>(block.size())) return fail_errno("read", path, errno);
    const std::size_t newline = block.rfind('\n');
    if (newline != std::string::npos) return begin + static_cast<off_t>(newline) + 1;
    end = begin;
  }
  return 0;
}

bool is_record(std::string_view line) {
  return parse_step_record(line) || parse_event_record(line) || parse_ledger_line(line);
}

/// What a crash may have left after the last newline: completed if it is a whole record, else cut
/// off.
Result<void> mend_end(int fd, const std::filesystem::path& path) {
  TESON_TRY(const auto info, stat_file(fd, path));
  TESON_TRY(const off_t end, end_of_last_line(fd, info.st_size, path));
  const off_t rest = info.st_size - end;
  if (rest == 0) return {};
  if (rest <= static_cast<off_t>(record_line_bytes_max)) {
    std::string last(static_cast<std::size_t>(rest), '\0');
    if (::pread(fd, last.data(), last.size(), end) == rest && is_record(last)) {
      return write_all(fd, "\n", path);
    }
  }
  if (::ftruncate(fd, end) != 0) return fail_errno("cut the last line of", path, errno);
  return {};
}

/// Calls `take(line)` for each whole line; a last one without newline is left out unless it can be
/// parsed. For `offset`, see read_new_lines; lines are then counted from there.
template <typename Take>
Result<void> for_each_line(const std::filesystem::path& path, const Take& take,
                           std::uint64_t* offset = nullptr) {
  std::error_code code;
  if (!std::filesystem::exists(path, code) && !code) return {};
  TESON_TRY(const Fd file, open_file(path, O_RDONLY));
  if (offset != nullptr) ::lseek(file.get(), static_cast<off_t>(*offset), SEEK_SET);
  std::vector<char> block(block_bytes);
  std::string text;  // from the beginning of line `number`
  for (std::int64_t number = 1;;) {
    const ssize_t got = ::read(file.get(), block.data(), block.size());
    if (got < 0 && errno == EINTR) continue;
    if (got < 0) return fail_errno("read", path, errno);
    if (got == 0) {
      if (!text.empty() && offset == nullptr) (void)take(std::string_view(text));
      return {};
    }
    const std::size_t searched = text.size();
    text.append(block.data(), static_cast<std::size_t>(got));
    std::size_t begin = 0;
    for (std::size_t end = text.find('\n', searched);; end = text.find('\n', begin)) {
      const std::size_t length = std::min(end, text.size()) - begin;
      const auto place = [&] { return fmt::format("{}:{}", path.string(), number); };
      if (length > record_line_bytes_max) {
        return fail(ErrorKind::invalid, fmt::format("{}: the line is longer than {} bytes; fix "
                                                    "it, or begin from nothing with --start-anew",
                                                    place(), record_line_bytes_max));
      }
      if (end == std::string::npos) break;
      const Result<void> taken = take(std::string_view(text).substr(begin, length));
      if (!taken) return fail(taken.error().in(place()));
      if (offset != nullptr) *offset += length + 1;
      begin = end + 1;
      ++number;
    }
    text.erase(0, begin);
  }
}

template <typename Record, typename Parse>
Result<std::vector<Record>> read_by_step(const std::filesystem::path& path, const Parse& parse) {
  std::map<std::int64_t, Record> by_step;
  TESON_TRY_VOID(for_each_line(path, [&](std::string_view line) -> Result<void> {
    TESON_TRY(Record record, parse(line));
    const std::int64_t step = record.step;
    by_step.insert_or_assign(step, std::move(record));
    return {};
  }));
  std::vector<Record> records;
  records.reserve(by_step.size());
  for (auto& [step, record] : by_step)
    records.push_back(std::move(record));
  return records;
}

}  // namespace

Result<void> read_new_lines(const std::filesystem::path& path, std::uint64_t& offset,
                            const std::function<Result<void>(std::string_view)>& take) {
  return for_each_line(path, take, &offset);
}

Result<RecordWriter> RecordWriter::open(const std::filesystem::path& path) {
  TESON_TRY(Fd fd, open_file(path, O_RDWR | O_CREAT | O_APPEND));
  TESON_TRY_VOID(mend_end(fd.get(), path));
  return RecordWriter(std::move(fd), path);
}

Result<void> RecordWriter::write_line(std::string line) {
  if (line.size() >= record_line_bytes_max) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}': a record of {} bytes is longer than the {} allowed",
                            path_.string(), line.size(), record_line_bytes_max));
  }
  line += '\n';
  if (unwritten_.size() + line.size() > unwritten_bytes_max) {
    ++lost_;
  } else {
    unwritten_ += line;
    ++kept_;
  }
  return flush();
}

Result<void> RecordWriter::flush() {
  if (unwritten_.empty()) return {};
  const off_t before = ::lseek(fd_.get(), 0, SEEK_END);
  Result<void> written = write_all(fd_.get(), unwritten_, path_);
  // A full disk may have taken half of it; what comes later must not be glued to that.
  if (!written && before >= 0 && ::ftruncate(fd_.get(), before) != 0) {
    return fail_errno(fmt::format("cut '{}' back to whole lines", path_.string()), errno);
  }
  if (!written) return written;
  unwritten_.clear();
  kept_ = 0;
  return {};
}

Result<void> RecordWriter::sync() {
  TESON_TRY_VOID(flush());
  return sync_file(fd_.get(), path_);
}

Result<std::vector<StepRecord>> read_step_records(const std::filesystem::path& path) {
  return read_by_step<StepRecord>(path, parse_step_record);
}

Result<std::vector<LedgerLine>> read_ledger(const std::filesystem::path& path) {
  return read_by_step<LedgerLine>(path, parse_ledger_line);
}

Result<std::vector<EventRecord>> read_event_records(const std::filesystem::path& path) {
  std::vector<EventRecord> records;
  TESON_TRY_VOID(for_each_line(path, [&](std::string_view line) -> Result<void> {
    TESON_TRY(EventRecord record, parse_event_record(line));
    classify_stored_event(record);
    records.push_back(std::move(record));
    return {};
  }));
  return records;
}

namespace {

template <typename Record>
Result<void> check_line(std::string_view line) {
  const auto drop = [](const auto&) {};
  if constexpr (std::is_same_v<Record, StepRecord>) return parse_step_record(line).map(drop);
  if constexpr (std::is_same_v<Record, EventRecord>) return parse_event_record(line).map(drop);
  if constexpr (std::is_same_v<Record, LedgerLine>) return parse_ledger_line(line).map(drop);
}

}  // namespace

template <typename Record>
Result<DamagedLines> set_aside_damaged_lines(const std::filesystem::path& path) {
  DamagedLines damaged;
  std::error_code code;
  if (!std::filesystem::exists(path, code) && !code) return damaged;
  {
    TESON_TRY(const Fd file, open_file(path, O_RDWR));
    TESON_TRY_VOID(mend_end(file.get(), path));
  }
  std::int64_t number = 0;
  std::string lines;
  TESON_TRY_VOID(for_each_line(path, [&](std::string_view line) -> Result<void> {
    ++number;
    const auto checked = check_line<Record>(line);
    if (checked) return {};
    if (damaged.count++ == 0)
      damaged.first = fmt::format("{}:{}: {}", path.string(), number, checked.error().message);
    lines.append(line) += '\n';
    return {};
  }));
  if (damaged.count == 0) return damaged;
  damaged.kept = path.parent_path() / ("damaged-" + path.filename().string());
  {
    TESON_TRY(const Fd file, open_file(damaged.kept, O_WRONLY | O_CREAT | O_APPEND));
    TESON_TRY_VOID(write_all(file.get(), lines, damaged.kept));
  }
  lines.clear();
  TESON_TRY_VOID(for_each_line(path, [&](std::string_view line) -> Result<void> {
    if (check_line<Record>(line)) lines.append(line) += '\n';
    return {};
  }));
  TESON_TRY_VOID(write_file_atomic(path, lines));
  return damaged;
}

template Result<DamagedLines> set_aside_damaged_lines<StepRecord>(const std::filesystem::path&);
template Result<DamagedLines> set_aside_damaged_lines<EventRecord>(const std::filesystem::path&);
template Result<DamagedLines> set_aside_damaged_lines<LedgerLine>(const std::filesystem::path&);

}  // namespace teson::job

#include "teson/controller/control/bad_hosts.h"

#include <algorithm>
#include <array>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"

namespace teson::controller {
namespace {

constexpr std::int64_t remembered_seconds = std::int64_t{24} * 3600;
constexpr Duration bad_hosts_patience = std::chrono::seconds(2);
constexpr std::size_t bad_hosts_bytes_max = 16 << 20;
constexpr std::size_t reason_bytes_max = 500;

std::int64_t wall_seconds() {
  return wall_ns() / 1'000'000'000;
}

}  // namespace

std::map<std::string, BadHosts::Entry> parse_bad_hosts(std::string_view text) {
  std::map<std::string, BadHosts::Entry> entries;
  while (!text.empty()) {
    std::string_view line = take_line(text);
    std::array<std::string_view, 3> fields;
    for (std::string_view& field : fields)
      field = take_until(line, '\t');
    const auto seconds = parse_number<std::int64_t>(fields[1]);
    const auto step = parse_number<std::int64_t>(fields[2]);
    if (!fields[0].empty() && seconds && step)
      entries[std::string(fields[0])] = {*seconds, *step, std::string(line)};
  }
  return entries;
}

BadHosts::BadHosts(const job::RunPaths& paths, const char* name, StorageThread* storage)
    : file_(paths.dir / name) {
  reload();
  storage_ = storage;  // only now, since the first read must not be skipped
}

void BadHosts::reload() {
  const auto read = [file = file_] { return read_file(file, bad_hosts_bytes_max).value_or(""); };
  const auto text = storage_ != nullptr ? storage_->call(read, bad_hosts_patience) : read();
  if (text && *is_saved_) entries_ = parse_bad_hosts(*text);
  std::erase_if(entries_, [oldest = wall_seconds() - remembered_seconds](const auto& entry) {
    return entry.second.seconds < oldest;
  });
}

std::set<std::string> BadHosts::names() const {
  std::set<std::string> names;
  for (const auto& [host, entry] : entries_)
    names.insert(host);
  return names;
}

Result<void> BadHosts::add(const std::string& host, std::int64_t step, const std::string& reason) {
  const std::string line = reason.substr(0, std::min(reason.find('\n'), reason_bytes_max));
  reload();
  // A known host keeps its step, so that retries there do not make it a suspect again.
  entries_.try_emplace(host, Entry{wall_seconds(), step, line});
  return save();
}

int BadHosts::suspects(std::int64_t step) const {
  return static_cast<int>(std::ranges::count_if(
      entries_, [step](const auto& entry) { return entry.second.step == step; }));
}

Result<void> BadHosts::acquit_suspects(std::int64_t step) {
  reload();
  const auto acquitted =
      std::erase_if(entries_, [step](const auto& entry) { return entry.second.step == step; });
  return acquitted > 0 ? save() : Result<void>();
}

Result<void> BadHosts::acquit(const std::set<std::string>& hosts) {
  reload();
  std::erase_if(entries_, [&](const auto& entry) { return hosts.contains(entry.first); });
  return save();
}

Result<void> BadHosts::save() {
  std::string text;
  for (const auto& [host, entry] : entries_)
    text += fmt::format("{}\t{}\t{}\t{}\n", host, entry.seconds, entry.step, entry.reason);
  const auto write = [file = file_, text, is_saved = is_saved_] {
    auto written = write_file_atomic(file, text);
    *is_saved = written.has_value();
    return written;
  };
  if (storage_ == nullptr) return write();
  return storage_->call(write, bad_hosts_patience).value_or(Result<void>());
}

}  // namespace teson::controller

#include "python/actors/output_relay.h"

#include <algorithm>
#include <ctime>
#include <mutex>
#include <string_view>
#include <utility>
#include <vector>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"

namespace teson::python {
namespace {

constexpr Duration copy_interval = std::chrono::milliseconds(50);
constexpr Duration agent_deadline = std::chrono::seconds(2);
constexpr std::size_t read_bytes = 64 << 10;

// `teson logs` merges files by this prefix.
std::string time_of_day() {
  timespec time{};
  ::clock_gettime(CLOCK_REALTIME, &time);
  std::tm local{};
  ::localtime_r(&time.tv_sec, &local);
  return fmt::format("{:02}:{:02}:{:02}.{:03}", local.tm_hour, local.tm_min, local.tm_sec,
                     time.tv_nsec / 1'000'000);
}

// Returns what stays of a line after its carriage returns.
std::string_view last_drawing(std::string_view line) {
  line = line.substr(0, line.find_last_not_of('\r') + 1);
  return line.substr(line.rfind('\r') + 1);
}

std::size_t utf8_characters(std::string_view text) {
  const auto begins_character = [](unsigned char byte) { return (byte & 0xc0U) != 0x80U; };
  return static_cast<std::size_t>(std::ranges::count_if(text, begins_character));
}

}  // namespace

OutputRelay::OutputRelay() : thread_("teson-output", [this] { run(); }) {}

OutputRelay::~OutputRelay() {
  {
    const std::lock_guard lock(mutex_);
    closing_ = true;
  }
  changed_.notify_one();
  thread_.join();
}

void OutputRelay::add(Source source) {
  if (source.agent) source.agent = source.agent->within(agent_deadline);
  const std::lock_guard lock(mutex_);
  streams_.push_back({std::move(source)});
}

void OutputRelay::end(std::uint64_t proc) {
  const std::lock_guard lock(mutex_);
  for (Stream& stream : streams_)
    stream.ended |= stream.source.proc == proc;
}

void OutputRelay::run() {
  while (true) {
    if (copy_all()) continue;
    std::unique_lock lock(mutex_);
    if (closing_ && streams_.empty()) return;
    changed_.wait_until(lock, now() + copy_interval, [this] { return closing_; });
  }
}

bool OutputRelay::copy_all() {
  using hosts::HostFiles;
  struct Read {
    std::list<Stream>::iterator stream;
    bool had_ended;
    std::optional<actor::CallOne<std::string>> call{};
  };
  std::vector<Read> reads;
  std::unique_lock lock(mutex_);
  for (auto stream = streams_.begin(); stream != streams_.end(); ++stream)
    reads.push_back({stream, stream->ended || closing_});
  lock.unlock();
  // All hosts are asked at once, so silent ones cost one deadline together.
  for (auto& [stream, had_ended, call] : reads) {
    if (const auto& agent = stream->source.agent)
      call =
          agent->call<&HostFiles::read>(stream->source.spool.string(), stream->offset, read_bytes);
  }
  hosts::OwnFiles own;
  bool has_more = false;
  for (auto& [stream, had_ended, call] : reads) {
    const std::string spool = stream->source.spool.string();
    const auto bytes =
        (call ? call->wait() : own.read(spool, stream->offset, read_bytes)).value_or("");
    const bool is_last = had_ended && bytes.size() < read_bytes;
    has_more |= bytes.size() == read_bytes;
    emit(*stream, bytes, is_last);
    if (!is_last) continue;
    if (const auto& agent = stream->source.agent) (void)agent->call<&HostFiles::remove>(spool);
    (void)own.remove(spool);
    const std::lock_guard erasing(mutex_);
    streams_.erase(stream);
  }
  return has_more;
}

void OutputRelay::emit(Stream& stream, const std::string& bytes, bool is_last) {
  stream.offset += bytes.size();
  std::string& text = stream.unfinished += bytes;
  std::size_t complete = text.rfind('\n') + 1;
  if (is_last || text.size() - complete >= read_bytes) complete = text.size();
  if (complete == 0 && bytes.empty()) return;
  const std::string time = time_of_day();
  std::string shown;
  std::string logged;
  for (std::string_view rest(text.data(), complete); !rest.empty();) {
    const std::string_view line = take_line(rest);
    shown += show(stream.source, line, true) + '\n';
    logged += fmt::format("{} {}\n", time, line);
  }
  text.erase(0, complete);
  if (text.find('\r') != std::string::npos) shown += show(stream.source, text, false);
  // A full disk or a closed terminal must not end the program.
  if (const auto log = open_file(stream.source.log, O_WRONLY | O_CREAT | O_APPEND))
    (void)write_all(log->get(), logged, stream.source.log);
  (void)write_all(STDOUT_FILENO, shown, "standard output");
}

// The bars of several procs take turns on one line. Another proc's complete line goes below a bar.
std::string OutputRelay::show(const Source& source, std::string_view line, bool is_complete) {
  const std::string text = fmt::format("[{}] {}", source.label, last_drawing(line));
  const std::size_t width = utf8_characters(text);
  const std::size_t old_width = std::exchange(drawing_width_, is_complete ? 0 : width);
  const bool is_same_proc = std::exchange(drawing_proc_, source.proc) == source.proc;
  if (old_width == 0) return text;
  if (is_complete && !is_same_proc) return '\n' + text;
  return '\r' + text + std::string(old_width - std::min(old_width, width), ' ');
}

}  // namespace teson::python

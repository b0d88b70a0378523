#include "teson/profile/recorder.h"

#include <algorithm>
#include <mutex>
#include <utility>
#include <vector>

#include <fmt/format.h>

namespace teson::profile {
namespace {

thread_local Recorder* current_recorder = nullptr;

std::int64_t ns_of(Instant at) {
  return at.time_since_epoch().count();
}

}  // namespace

Recorder* current() {
  return current_recorder;
}

Recorder::Recorder(std::unique_ptr<DeviceClock> device) : device_(std::move(device)) {
  recording_.texts.emplace_back();
}

Recorder::Use::Use(Recorder& recorder) {
  current_recorder = &recorder;
}

Recorder::Use::~Use() {
  current_recorder = nullptr;
}

void Scope::begin(Recorder& recorder, const Label& label) {
  const auto index = recorder.begin(label);
  if (!index) return;
  recorder_ = recorder.shared_from_this();
  index_ = *index;
}

void Scope::end_recorded() {
  std::exchange(recorder_, nullptr)->end(index_);
}

std::optional<std::size_t> Recorder::begin(const Label& label) {
  const std::lock_guard lock(mutex_);
  if (is_opaque_ || is_finished_) return std::nullopt;
  const std::size_t room = is_operator(label.kind) ? operators_max : 2 * operators_max;
  if (entries_.size() >= room) {
    static const std::string full = fmt::format(
        "a step has more than {} operators; the rest count as time between operators. Profile "
        "with fewer batch.microbatches to see all",
        operators_max);
    notes_.insert(full);
    return std::nullopt;
  }
  is_opaque_ = label.style == Label::Style::opaque;
  Entry& entry = entries_.emplace_back(Entry{.span = {.bytes = label.bytes,
                                                      .name = index_of(label.name),
                                                      .module = index_of(label.module),
                                                      .shapes = index_of(label.shapes),
                                                      .kind = label.kind},
                                             .style = label.style});
  if (device_ && label.style != Label::Style::background) entry.begin_mark = device_->mark();
  entry.span.begin_ns = ns_of(now());
  return entries_.size() - 1;
}

void Recorder::end(std::size_t index) {
  const Instant ended = now();
  const std::lock_guard lock(mutex_);
  if (is_finished_) return;
  Entry& entry = entries_[index];
  entry.span.end_ns = ns_of(ended);
  if (entry.begin_mark) entry.end_mark = device_->mark();
  if (entry.style == Label::Style::opaque) is_opaque_ = false;
}

void Recorder::set_module(std::size_t index, std::string_view module) {
  const std::lock_guard lock(mutex_);
  if (!is_finished_) entries_[index].span.module = index_of(module);
}

void Recorder::note(std::string text) {
  const std::lock_guard lock(mutex_);
  notes_.insert(std::move(text));
}

std::uint32_t Recorder::index_of(std::string_view text) {
  if (text.empty()) return 0;
  if (const auto found = indices_.find(text); found != indices_.end()) return found->second;
  const auto index = static_cast<std::uint32_t>(recording_.texts.size());
  indices_.emplace(recording_.texts.emplace_back(text), index);
  return index;
}

Recording Recorder::finish(Duration patience) {
  const std::int64_t ended = ns_of(now());
  {
    // From here on no other thread touches the rest, and none waits for the device with this one.
    const std::lock_guard lock(mutex_);
    is_finished_ = true;
  }
  recording_.tracks = {"step loop"};
  for (Entry& entry : entries_) {
    if (entry.span.end_ns == 0) entry.span.end_ns = ended;
    if (entry.style != Label::Style::background) recording_.spans.push_back(entry.span);
  }
  if (device_) add_device_tracks(patience);
  add_background_tracks();
  nest(recording_);
  device_.reset();
  entries_.clear();
  const std::lock_guard lock(mutex_);
  recording_.notes.assign(notes_.begin(), notes_.end());
  return std::move(recording_);
}

void Recorder::add_device_tracks(Duration patience) {
  const auto marks = device_->read(patience);
  recording_.timeline = 1;
  recording_.tracks.emplace_back("GPU compute stream");
  bool is_complete = true;
  for (const Entry& entry : entries_) {
    if (!entry.end_mark) continue;
    const auto &first = marks[*entry.begin_mark], &last = marks[*entry.end_mark];
    is_complete = is_complete && first && last;
    // A wait of the host holds up no other stream than the one that it would have fed next.
    if (!first || !last || (first->stream != 0 && entry.span.kind == Kind::wait)) continue;
    Span span = entry.span;
    span.begin_ns = ns_of(first->at);
    span.end_ns = ns_of(last->at);
    span.track = static_cast<std::uint16_t>(1 + first->stream);
    while (recording_.tracks.size() <= span.track)
      recording_.tracks.push_back(fmt::format("GPU stream {}", recording_.tracks.size() - 1));
    recording_.spans.push_back(span);
  }
  if (!is_complete) note("the GPU had not finished a step when it ended; its times are incomplete");
}

// Spans that overlap go on tracks of their own.
void Recorder::add_background_tracks() {
  const std::size_t first_track = recording_.tracks.size();
  std::vector<std::int64_t> ends;
  for (const Entry& entry : entries_) {
    if (entry.style != Label::Style::background) continue;
    Span span = entry.span;
    const auto is_free = [&](std::int64_t end) { return end <= span.begin_ns; };
    const auto row = static_cast<std::size_t>(std::ranges::find_if(ends, is_free) - ends.begin());
    if (row == ends.size()) {
      ends.emplace_back();
      recording_.tracks.push_back(row == 0 ? "collectives"
                                           : fmt::format("collectives {}", row + 1));
    }
    ends[row] = span.end_ns;
    span.track = static_cast<std::uint16_t>(first_track + row);
    recording_.spans.push_back(span);
  }
}

}  // namespace teson::profile

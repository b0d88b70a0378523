#include "tests/test_device/race_detector.h"

#include <algorithm>
#include <map>
#include <tuple>
#include <utility>

#include <c10/util/Exception.h>

namespace teson::test_device {
namespace {

constexpr std::size_t accesses_between_prunes_min = 1024;

void join_clock(VectorClock& into, const VectorClock& from) {
  for (int stream = 0; stream < stream_count; ++stream)
    into[stream] = std::max(into[stream], from[stream]);
}

bool overlap(const Access& a, const Access& b) {
  const auto a_begin = reinterpret_cast<std::uintptr_t>(a.address);
  const auto b_begin = reinterpret_cast<std::uintptr_t>(b.address);
  return a_begin < b_begin + b.bytes && b_begin < a_begin + a.bytes;
}

std::string describe(const Access& access, int stream) {
  return c10::str(access.operation, access.is_write ? " writes" : " reads", " on stream ", stream);
}

}  // namespace

void RaceDetector::access(int stream, const Access& access) {
  Timeline& own = streams_.at(stream);
  for (int other = 0; other < stream_count; ++other) {
    const auto& history = streams_[other].history;
    const std::int64_t completed = std::max(own.clock[other], host_[other]);
    for (auto entry = history.rbegin(); entry != history.rend() && entry->tick > completed;
         ++entry) {
      const bool conflicts =
          (access.is_write || entry->access.is_write) && overlap(access, entry->access);
      TORCH_CHECK(!conflicts, "race: ", describe(access, stream), " what ",
                  describe(entry->access, other));
    }
  }
  own.history.push_back({access, ++own.clock[stream]});
  if (own.history.size() > 2 * own.pruned_size + accesses_between_prunes_min) prune(stream);
}

// Nothing can race with what the host has waited for, and whatever races with an access also
// races with its latest repetition.
void RaceDetector::prune(int stream) {
  auto& history = streams_[stream].history;
  std::erase_if(history, [&](const Entry& entry) { return entry.tick <= host_[stream]; });
  std::map<std::tuple<const void*, std::size_t, bool>, std::int64_t> ticks;
  const auto latest = [&](const Access& access) -> std::int64_t& {
    return ticks[{access.address, access.bytes, access.is_write}];
  };
  for (const Entry& entry : history)
    latest(entry.access) = entry.tick;
  std::erase_if(history, [&](const Entry& entry) { return entry.tick < latest(entry.access); });
  streams_[stream].pruned_size = history.size();
}

void RaceDetector::read_from_host(int stream, std::string_view bytes, std::shared_ptr<void> owner) {
  host_reads_.push_back({stream, record(stream)[stream], bytes,
                         std::hash<std::string_view>()(bytes), std::move(owner)});
}

void RaceDetector::forget(int stream, const void* address, std::size_t bytes) {
  std::erase_if(streams_.at(stream).history,
                [&](const Entry& entry) { return overlap(entry.access, {address, bytes}); });
}

VectorClock RaceDetector::record_all() const {
  VectorClock event{};
  for (const Timeline& stream : streams_)
    join_clock(event, stream.clock);
  return event;
}

void RaceDetector::stream_wait(int stream, const VectorClock& event) {
  join_clock(streams_.at(stream).clock, event);
}

void RaceDetector::host_wait(const VectorClock& event) {
  join_clock(host_, event);
  bool has_changed = false;
  host_reads_.remove_if([&](const HostRead& read) {
    if (read.tick > host_[read.stream]) return false;
    has_changed |= std::hash<std::string_view>()(read.bytes) != read.hash;
    return true;
  });
  TORCH_CHECK(!has_changed,
              "race: the host wrote pinned memory that a non-blocking aten::copy_ reads");
}

void RaceDetector::stall(int stream, const void* owner) {
  stalls_.push_back({stream, ++streams_.at(stream).clock[stream], owner});
}

void RaceDetector::release(const void* owner) {
  std::erase_if(stalls_, [&](const Stall& stall) { return stall.owner == owner; });
}

bool RaceDetector::completes(const VectorClock& event) const {
  return std::ranges::all_of(stalls_,
                             [&](const Stall& stall) { return event[stall.stream] < stall.tick; });
}

}  // namespace teson::test_device

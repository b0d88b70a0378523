#include "teson/engine/device/event_clock.h"

#include <algorithm>
#include <chrono>
#include <deque>
#include <exception>
#include <thread>
#include <vector>

#include <c10/core/Event.h>

#include "teson/base/log.h"
#include "teson/engine/devices.h"

namespace teson::engine {
namespace {

class EventClock final : public profile::DeviceClock {
 public:
  explicit EventClock(c10::Device device) : device_(device), streams_{current_stream(device)} {}

  std::size_t mark() override {
    Mark& added = marks_.emplace_back(Mark{.event = timing_event()});
    try {
      const c10::Stream stream = current_stream(device_);
      added.stream =
          static_cast<std::size_t>(std::ranges::find(streams_, stream) - streams_.begin());
      if (added.stream == streams_.size()) streams_.push_back(stream);
      added.event.record(stream);
    } catch (const std::exception&) {
      // The step meets the same error, and reports it.
      is_broken_ = true;
    }
    return marks_.size() - 1;
  }

  std::vector<std::optional<Reached>> read(Duration patience) override {
    std::vector<std::optional<Reached>> times(marks_.size());
    if (is_broken_) return times;
    try {
      // Events only know their distances. The last one ties them to the host's clock.
      const Instant deadline = now() + patience;
      c10::Event last = timing_event();
      last.record(streams_.front());
      // Unlike synchronize(), polling can give up.
      while (!last.query()) {
        if (now() > deadline) return times;
        std::this_thread::yield();
      }
      const Instant end = now();
      for (std::size_t i = 0; i < marks_.size(); ++i) {
        if (!marks_[i].event.query()) continue;
        const std::chrono::duration<double, std::milli> before(marks_[i].event.elapsedTime(last));
        times[i] = Reached{end - std::chrono::duration_cast<Duration>(before), marks_[i].stream};
      }
    } catch (const std::exception& error) {
      log_warning("profile", "reading the device's events: {}", error.what());
    }
    return times;
  }

 private:
  struct Mark {
    c10::Event event;
    std::size_t stream = 0;
  };

  // With libtorch's default flag, CUDA's events have no time.
  // Newer releases call this one TIMING.
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"
  c10::Event timing_event() const { return {device_.type(), c10::EventFlag::BACKEND_DEFAULT}; }
#pragma GCC diagnostic pop

  c10::Device device_;
  std::vector<c10::Stream> streams_;
  std::deque<Mark> marks_;
  bool is_broken_ = false;
};

}  // namespace

std::unique_ptr<profile::DeviceClock> event_clock(c10::Device device) {
  return std::make_unique<EventClock>(device);
}

}  // namespace teson::engine

#include "teson/train/gpu/event_clock.h"

#include <algorithm>
#include <chrono>
#include <deque>
#include <exception>
#include <optional>
#include <thread>
#include <vector>

#include "teson/base/log.h"

namespace teson::train {
namespace {

class EventClock final : public profile::DeviceClock {
 public:
  explicit EventClock(const cuda::Gpu& gpu) : gpu_(gpu), streams_{gpu.stream()} {}

  std::size_t mark() override {
    Mark& added = marks_.emplace_back();
    try {
      const cuda::Stream stream = gpu_.stream();
      added.stream =
          static_cast<std::size_t>(std::ranges::find(streams_, stream) - streams_.begin());
      if (added.stream == streams_.size()) streams_.push_back(stream);
      added.event.emplace(gpu_.runtime, stream, with_timing);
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
      const cuda::Event last(gpu_.runtime, streams_.front(), with_timing);
      // Unlike synchronize(), polling can give up.
      while (!last.has_passed()) {
        if (now() > deadline) return times;
        std::this_thread::yield();
      }
      const Instant end = now();
      for (std::size_t i = 0; i < marks_.size(); ++i) {
        if (!marks_[i].event->has_passed()) continue;
        const std::chrono::duration<double, std::milli> before(
            marks_[i].event->milliseconds_until(last));
        times[i] = Reached{end - std::chrono::duration_cast<Duration>(before), marks_[i].stream};
      }
    } catch (const std::exception& error) {
      log_warning("profile", "reading the device's events: {}", error.what());
    }
    return times;
  }

 private:
  static constexpr unsigned with_timing = 0;  // cudaEventDefault
  struct Mark {
    std::optional<cuda::Event> event;
    std::size_t stream = 0;
  };

  cuda::Gpu gpu_;
  std::vector<cuda::Stream> streams_;
  std::deque<Mark> marks_;
  bool is_broken_ = false;
};

}  // namespace

std::unique_ptr<profile::DeviceClock> event_clock(const cuda::Gpu& gpu) {
  return std::make_unique<EventClock>(gpu);
}

}  // namespace teson::train

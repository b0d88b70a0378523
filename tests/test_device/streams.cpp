#include "tests/test_device/streams.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <utility>

#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "tests/test_device/allocator.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/race_detector.h"
#include "tests/test_device/scopes.h"

namespace teson::test_device {
namespace {

constexpr int device_count_default = 8, device_count_max = 64;
thread_local c10::DeviceIndex thread_device = 0;
thread_local std::array<int, device_count_max> thread_streams{};

struct RecordedEvent {
  VectorClock clock;
  std::chrono::steady_clock::time_point time;
};

RecordedEvent& event_at(void* handle) {
  return *static_cast<RecordedEvent*>(handle);
}

VectorClock clock_of(int stream) {
  return Locked<RaceDetector>()->record(stream);
}

bool query_clock(const VectorClock& clock) {
  const Locked<RaceDetector> detector;
  if (!detector->completes(clock)) return false;
  detector->host_wait(clock);
  return true;
}

void synchronize_clock(const VectorClock& clock, const char* operation) {
  TORCH_CHECK(!is_in_pass() || setting("ALLOW_SYNC") == "1", "sync: ", operation,
              " blocks the host inside teson::pass");
  TORCH_CHECK(query_clock(clock), "hang: ", operation,
              " blocks the host behind a stalled collective");
}

c10::Device with_index(c10::Device device) {
  if (!device.has_index()) return current_device();
  TORCH_CHECK(device.index() < device_count(), "invalid device ", device, ": there are ",
              +device_count());
  return device;
}

c10::Stream make_stream(c10::Device device, int number) {
  return c10::Stream(c10::Stream::UNSAFE, with_index(device), number);
}

struct GuardImpl final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::kPrivateUse1; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
  c10::Device getDevice() const override { return current_device(); }
  void setDevice(c10::Device device) const override { exchangeDevice(device); }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    thread_device = device.index();
  }
  c10::Device exchangeDevice(c10::Device device) const override {
    return {type(), std::exchange(thread_device, with_index(device).index())};
  }

  c10::Stream getStream(c10::Device device) const override {
    return make_stream(device, thread_streams.at(with_index(device).index()));
  }
  c10::Stream getDefaultStream(c10::Device device) const override { return make_stream(device, 0); }
  c10::Stream getNewStream(c10::Device device, int) const override {
    static std::atomic<unsigned> taken = 0;
    return make_stream(device, 1 + taken++ % (stream_count - 1));
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    return make_stream(stream.device(),
                       std::exchange(thread_streams.at(stream.device_index()), stream.id()));
  }
  void* getStreamNativeHandle(c10::Stream stream) const override {
    return reinterpret_cast<void*>(stream.id());
  }
  bool queryStream(const c10::Stream& stream) const override {
    return query_clock(clock_of(stream.id()));
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    synchronize_stream(stream.id(), "Stream::synchronize");
  }
  void synchronizeDevice(c10::DeviceIndex) const override {
    const VectorClock clock = Locked<RaceDetector>()->record_all();
    synchronize_clock(clock, "synchronizeDevice");
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    device_allocator().recordStream(data, stream);
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex,
              c10::EventFlag) const override {
    if (*event == nullptr) *event = new RecordedEvent;
    event_at(*event) = {clock_of(stream.id()), std::chrono::steady_clock::now()};
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete &event_at(event);
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (setting("DROP_WAITS") == innermost_scope()) return;
    Locked<RaceDetector>()->stream_wait(stream.id(), event_at(event).clock);
  }
  bool queryEvent(void* event) const override { return query_clock(event_at(event).clock); }
  void synchronizeEvent(void* event) const override {
    synchronize_clock(event_at(event).clock, "Event::synchronize");
  }
  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    const auto elapsed = event_at(end).time - event_at(start).time;
    return std::chrono::duration<double, std::milli>(elapsed).count();
  }
};

}  // namespace

void register_streams() {
  static const auto* const guard = new GuardImpl;
  c10::impl::registerDeviceGuard(c10::kPrivateUse1, guard);
}

c10::DeviceIndex device_count() {
  const std::string count = setting("COUNT");
  return count.empty()
             ? device_count_default
             : std::clamp<long>(std::strtol(count.c_str(), nullptr, 10), 0, device_count_max);
}

c10::Device current_device() {
  return {c10::kPrivateUse1, thread_device};
}

int current_stream() {
  return thread_streams.at(thread_device);
}

void count_launch(int stream, const char* operation) {
  constexpr int queue_capacity = 1000;
  static std::array<std::atomic<int>, stream_count> queued{};
  const Locked<RaceDetector> detector;
  if (detector->completes(detector->record(stream))) queued.at(stream) = 0;
  TORCH_CHECK(++queued.at(stream) <= queue_capacity, "hang: ", operation,
              " blocks the host in a full launch queue");
}

void synchronize_stream(int stream, const char* operation) {
  synchronize_clock(clock_of(stream), operation);
}

}  // namespace teson::test_device

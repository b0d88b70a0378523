#include "teson/engine/device/launch_window.h"

#include <chrono>

#include "teson/base/clock.h"
#include "teson/engine/devices.h"

namespace teson::engine {

Result<void> wait_for_event(const c10::Event& event, const CheckTransfers& check) {
  while (true) {
    // A kernel that fails ends too, so errors are read afterwards.
    const bool has_passed = event.query();
    TESON_TRY_VOID(check());
    if (has_passed) return {};
    sleep_for(std::chrono::microseconds(100));
  }
}

Result<void> LaunchWindow::after_call(const CheckTransfers& check) {
  constexpr std::size_t calls_per_mark = 128;
  if (++calls_ % calls_per_mark != 0) return {};
  marks_.emplace_back(device_.type()).record(current_stream(device_));
  if (marks_.size() == 1) return {};
  auto passed = wait_for_event(marks_.front(), check);
  marks_.pop_front();
  return passed;
}

}  // namespace teson::engine

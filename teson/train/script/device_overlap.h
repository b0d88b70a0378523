#pragma once

#include <functional>
#include <mutex>
#include <thread>
#include <utility>

#include "teson/train/gradient_listener.h"
#include "teson/train/parallel/transport_watchdog.h"

namespace teson::train {

/// Overlaps an all-reduce with a script's backward pass on a device. It starts with the first
/// gradient. The script may wait for its device whenever it likes, so a watchdog runs meanwhile.
class DeviceOverlap final : public GradientListener {
 public:
  using Start = std::function<Result<GradientListener*>()>;
  DeviceOverlap(Transport& transport, Start start)
      : transport_(transport), start_(std::move(start)) {}

  void on_final(std::size_t begin, std::size_t end) override {
    if (start_) {
      wave_ = std::exchange(start_, {})();
      watchdog_ = watch_transport(transport_, mutex_);
    }
    const std::scoped_lock lock(mutex_);
    if (wave_) (*wave_)->on_final(begin, end);
  }

  /// After the pass: waits until nothing on the device depends on a peer. The error is the start's.
  Result<void> end() {
    watchdog_ = {};
    TESON_TRY(GradientListener* const wave, wave_);
    if (wave != nullptr) wave->on_queued();
    return {};
  }

 private:
  Transport& transport_;
  Start start_;
  Result<GradientListener*> wave_ = nullptr;
  std::mutex mutex_;
  std::jthread watchdog_;
};

}  // namespace teson::train

#pragma once

#include <chrono>
#include <condition_variable>
#include <mutex>
#include <thread>

#include "teson/train/parallel/transport.h"

namespace teson::train {

/// Polls for errors, at which the transport aborts its transfers. While the thread lives, the host
/// may therefore block on the device. All other calls of the transport must hold the mutex.
inline std::jthread watch_transport(Transport& transport, std::mutex& mutex) {
  return std::jthread([&](const std::stop_token& stop) {
    constexpr std::chrono::milliseconds interval{100};
    std::condition_variable_any never;
    std::unique_lock lock(mutex);
    while (!stop.stop_requested() && transport.check())
      never.wait_for(lock, stop, interval, [] { return false; });
  });
}

}  // namespace teson::train

#pragma once

// What the two halves of the C interface share. python/teson/actor/native.py loads it with ctypes.

#include <cstddef>
#include <cstdint>
#include <memory>

#include "teson/actor/dynamic.h"

#define TESON_EXPORT extern "C" [[gnu::visibility("default")]]

namespace teson::python {

/// Functions of Python's.
struct Callbacks {
  /// Takes over `port`, which is null for a cast. To fail, it calls teson_actor_fail.
  void (*handle)(std::uint64_t actor, std::uint32_t endpoint, const void* data, std::size_t size,
                 actor::DynamicPort* port);
  void (*destroy)(std::uint64_t actor);
  void (*failed)(std::uint64_t proc, std::uint64_t actor, const char* report);
};

/// Both are set once. The actors are never destroyed, since that would wait for endpoints, which
/// may hang.
inline Callbacks callbacks{};
inline actor::DynamicActors* actors = nullptr;

/// Calls one of the callbacks. While Python exits, it ends other threads with pthread_exit, whose
/// unwinding would abort the process in our frames. Such a thread is parked instead.
template <typename Function, typename... Args>
void call_python(Function function, Args... args) {
  try {
    function(args...);
  } catch (...) {
    while (true)
      sleep_for(std::chrono::hours(1));
  }
}

std::shared_ptr<actor::DynamicHandler> python_handler(std::uint64_t actor);

}  // namespace teson::python

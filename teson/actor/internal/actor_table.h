#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "teson/actor/inspect.h"
#include "teson/actor/internal/handler_frame.h"
#include "teson/actor/internal/local_actor.h"
#include "teson/actor/internal/trace_ring.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"

namespace teson::actor::detail {

/// The actors of a process, by number. They stay as long as it does: one that has failed still says
/// why. Of those that were stopped only the last stay. Threads: any, unless said otherwise.
class ActorTable {
 public:
  /// Adds what `make` gives, which is asked at once. `invalid`: the number is in use; `aborted`:
  /// the process ends.
  Result<void> add(std::uint64_t id, const std::function<std::shared_ptr<LocalActor>()>& make);
  /// As of LocalActor::push; `invalid`: no such actor; `aborted`: the process ends.
  Result<void> push(Envelope envelope, bool in_place);

  /// By number.
  std::vector<ActorSnapshot> snapshots() const;
  /// What they are called, and the handlers that run now.
  void add_to(TraceReport& report) const;

  /// Ends all, waiting for running handlers. Idempotent. Not from an actor's thread.
  void close();

 private:
  static constexpr std::size_t stopped_max = 100;
  /// Records that an actor is being stopped, and frees the oldest beyond stopped_max.
  void retire(std::uint64_t id);

  mutable Mutex mutex_;
  std::map<std::uint64_t, std::shared_ptr<LocalActor>> actors_;
  std::vector<std::uint64_t> stopped_;  ///< oldest first
  bool closed_ = false;
};

}  // namespace teson::actor::detail

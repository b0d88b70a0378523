#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/clock.h"
#include "teson/base/thread.h"

namespace teson::hosts {

struct HostCensus {
  int expected = 0;           ///< hosts that the launcher starts agents on; 0 if others may come
  int admitted = 0;           ///< and still connected
  int healthy = 0;            ///< of those
  int rejected = 0;           ///< by the admission check
  std::set<std::string> bad;  ///< connected, but rejected or unhealthy
  bool may_grow = false;      ///< a host is being checked, is still expected, or was lost just now
};

/// The hosts that have joined a run. Threads: any.
class HostRoster {
 public:
  enum class State : std::uint8_t { checking, admitted, rejected };

  /// The first join may follow a node's prolog and the import of an image.
  HostRoster(int expected, Duration first_join_max)
      : expected_(expected), joins_until_(now() + first_join_max) {}

  void add(const actor::Host& host);
  /// The admission check of a host of this name is over.
  void settle(const std::string& name, State state);
  HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy);
  /// The admitted host that joined last, which is a spare if there is one.
  std::optional<actor::Host> newest() const;
  /// The latest host of this name, even if it is gone, unless it was rejected.
  std::optional<actor::Host> find(const std::string& name) const;

 private:
  struct Entry {
    actor::Host host;
    State state = State::checking;
    bool is_lost = false;
  };

  const int expected_;
  const Instant joins_until_;
  mutable Mutex mutex_;
  std::vector<Entry> entries_;
  Instant grows_until_{};
};

}  // namespace teson::hosts

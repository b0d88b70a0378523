#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "teson/base/clock.h"
#include "teson/quorum/patience.h"
#include "teson/quorum/protocol.h"
#include "teson/quorum/script_watch.h"

namespace teson::quorum {

/// Watches members that all wait for each other. A message may have been lost between them, which
/// the connections of a new epoch cure. But they may also be in something slow that each epoch
/// begins again, so the limit doubles each time that it runs out in one step, up to the long wait.
/// Pure, like LighthouseState.
class StandstillWatch {
 public:
  struct Finding {
    bool ends_epoch = false;
    std::optional<Event> warning;  ///< from the second time on
  };

  Finding look(std::span<const ScriptWatch::Watched> members, const Patience& patience,
               Instant now);

 private:
  std::int64_t step_ = -1;  ///< after which the last limit ran out
  Duration next_limit_{};   ///< for that step
};

}  // namespace teson::quorum

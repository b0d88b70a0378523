#pragma once

#include <optional>
#include <span>

#include "teson/quorum/patience.h"

namespace teson::quorum {

/// The lighthouse's hang detection for members that run a user's script. A script may pause for any
/// time if all members pause, and a script that spins looks as active as one that works. So what
/// counts is how long a member has kept its peers waiting. Pure, like LighthouseState.
class ScriptWatch {
 public:
  struct Watched {
    MemberId id;
    Beat beat;
    bool has_state = false;
    Instant progress_at{}, heard_at{};
  };

  explicit ScriptWatch(const Bounds& bounds) : bounds_(bounds) {}

  /// Whether a member may be idle in `phase` without being suspected of a hang.
  static bool may_pause(Phase phase, std::span<const Watched> members, const Patience& patience,
                        Instant now);
  /// Periodically returns an event that names the member that the job waits for. The event has the
  /// cause `hang`, the start of the wait in `evidence_at_ns`, and in `members` one waiting member,
  /// if that member still responds. The kind is `expelled` if the named member must be expelled,
  /// and otherwise `trouble`.
  std::optional<Event> look(std::span<const Watched> members, Patience& patience, Instant now);

 private:
  Bounds bounds_;
  Instant reported_at_{};
  int expulsions_ = 0;  ///< each expulsion doubles the wait before the next
};

}  // namespace teson::quorum

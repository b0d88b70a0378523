#pragma once

#include <optional>
#include <span>

#include "teson/quorum/patience.h"

namespace teson::quorum {

/// The lighthouse's rules for members that run a user's script. A script may pause for any time if
/// it does so everywhere, and one that spins is as active as one that works. So what counts is how
/// long the others have waited. Pure, like LighthouseState.
class ScriptWatch {
 public:
  struct Watched {
    MemberId id;
    Beat beat;
    bool has_state = false;
    Instant progress_at{}, heard_at{};
  };

  explicit ScriptWatch(const Bounds& bounds) : bounds_(bounds) {}

  /// Whether a member that is idle in `phase` may be so without being judged.
  static bool may_pause(Phase phase, std::span<const Watched> members, const Patience& patience,
                        Instant now);
  /// Tells again and again whom the job waits for: as `trouble` with the cause `hang`, since
  /// `evidence_at_ns`, with one of the `members` that wait. The kind is `expelled` if it is to be.
  std::optional<Event> look(std::span<const Watched> members, Patience& patience, Instant now);

 private:
  Bounds bounds_;
  Instant reported_at_{};
  int expulsions_ = 0;  ///< each doubles the wait for the next
};

}  // namespace teson::quorum

#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "teson/torchrun/failures.h"

namespace teson::torchrun {

/// What is known of an attempt that is over.
struct EndedAttempt {
  std::optional<RankFailure> failure{};  ///< the root cause; unset if no rank has failed
  /// The job's steps at which the attempt began and ended. They are equal if it made no step, or if
  /// its resume was never located.
  std::int64_t first_step = 0;
  std::int64_t last_step = 0;
  std::int64_t furthest_step = 0;  ///< the highest step reached in this session
  std::int64_t saved_step = 0;     ///< the highest step that the script has saved
  /// It has ended after a framework's training loop had returned. Since that loop returns in a
  /// restart too, what follows the loop is run again.
  bool is_past_stage = false;
  /// A longer hang limit, or a script without visible steps, may get further the next time.
  bool may_get_further = false;
  /// The script has exported its weights after its last step, and has no checkpoint to resume from.
  bool has_only_final_export = false;
  /// The checkpoint gets the blame, and the next attempt starts from an earlier one.
  bool falls_back = false;
};

struct Outcome {
  enum class Kind : std::uint8_t { completed, restarts, failed };
  Kind kind = Kind::restarts;
  std::string reason{};  ///< why the job has failed
};

/// Returns how many of the attempts count against --max-restarts.
int count_failures(std::span<const EndedAttempt> attempts);

/// Decides what follows the last of a session's attempts, which are given in order. A restart must
/// not hide a failure: where the script's own bug would fail torchrun, the job fails too. The rules
/// are those of the table in docs/reference/torchrun.md, "Restart or end". Pure.
Outcome decide_outcome(std::span<const EndedAttempt> attempts, int restarts_max);

}  // namespace teson::torchrun

#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/random.h"
#include "tests/simulation/small_script.h"

namespace teson::simulation {

/// The front of a replicated actor (python/teson/replicated) with its only caller. Each call is one
/// ScriptCall. The caller makes a call a while after the answer to the one before: a `boundary` is
/// a longer while, and a `pause` a very long one. The journal never fails.
class SmallFront {
 public:
  /// The arguments outlive it.
  SmallFront(CounterRandom& random, const ScriptCalls& calls) : random_(random), calls_(calls) {}

  struct Answer {
    std::size_t number = 0;
    std::string weights_sha256;  ///< after the call
    std::uint64_t first_value = 0;
  };
  /// From the leader, who needs call `number`. Returns whether that call has been made; if it
  /// `waits`, within a short time. The number after the last call ends the script.
  bool exchange(std::size_t number, const std::optional<Answer>& answer, bool waits);
  /// What the first call's `once` has returned, which a replay takes from the journal.
  std::optional<std::uint64_t> first_value() const { return first_value_; }

  /// A line for each answer that shows a lost or a doubled call, also in a replay.
  const std::vector<std::string>& wrong_answers() const { return wrong_answers_; }

 private:
  void take(const Answer& answer);

  CounterRandom& random_;
  const ScriptCalls& calls_;
  std::size_t answered_ = 0;
  Instant next_call_at_{};
  std::optional<std::uint64_t> first_value_;
  std::vector<std::string> wrong_answers_;
};

}  // namespace teson::simulation

#pragma once

#include <string>
#include <vector>

#include "teson/torchrun/landing.h"

namespace teson::torchrun {

/// Decides whether a repeated command continues its earlier run, as after a requeue, or is another
/// experiment whose settings are not on the command line. Follows the table in
/// docs/guides/torchrun_runs.md. Pure.
struct Repetition {
  /// How the script has begun this time.
  struct Start {
    Landing landing{};
    bool repeats_first_steps = false;  ///< with the run's initial weights, data and learning rates
    bool has_optimizer_state = false;  ///< before its first step
  };

  bool was_completed = false;
  /// The files, variables and settings that differ (python/teson/torchrun/node/inputs.py).
  std::vector<std::string> changes{};
  bool has_lost_checkpoints = false;  ///< no recorded checkpoint exists any more

  /// Whether a completed run's inputs have changed, so that its result is not the one asked for.
  bool is_outdated() const { return was_completed && !changes.empty(); }
  /// As in "the inputs have changed (train.yaml, $SEED)", or else that the run has completed.
  std::string describe_changes() const;
  /// Empty if the command continues the run. `save`: what the script is about to write, or null.
  std::string reason_for_new_run(const History& history, const Start& start,
                                 const Save* save) const;
};

}  // namespace teson::torchrun

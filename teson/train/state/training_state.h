#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

namespace teson::train {

/// The part of a TrainingState that is a few numbers.
struct StateCounters {
  std::int64_t step = 0;
  std::uint64_t chain = 0;  ///< H_step: agrees on all ranks with the same history
  std::int64_t tokens = 0;  ///< trained on so far
  /// Steps that changed the weights, the others were skipped; those before the run included, if it
  /// began with their moments.
  std::int64_t updates = 0;
  std::int64_t skipped_in_a_row = 0;  ///< steps skipped since the last update
  std::int64_t empty_steps = 0;       ///< of a replicated actor: see StepRecord::is_empty
};

/// What a rank has after `step` committed steps: everything that the next step depends on besides
/// data and configuration. The arrays belong to the trainer, and each has the same length on every
/// rank.
struct TrainingState : StateCounters {
  /// Of Arrays: of each piece of the rank's shard the weights and the optimizer's two moments.
  std::vector<std::span<float>> arrays;
  /// For each entry of PassResult::used, the updates in which it had no gradient. AdamW's bias
  /// correction counts only the others.
  std::vector<std::int64_t> missed_updates;
  /// The step of the last clean audit, up to which the history is trusted; unset without audits.
  /// Joiners get it from Auditor::begin_epoch.
  std::optional<std::int64_t> audited_step;
};

}  // namespace teson::train

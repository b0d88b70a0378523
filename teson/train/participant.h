#pragma once

#include <cstdint>
#include <functional>

#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"
#include "teson/train/arrays.h"
#include "teson/train/group.h"
#include "teson/train/state/training_state.h"

namespace teson::train {

class StateLoan;

/// Stands for the digest of a gradient that proves nothing, since its input was not the original,
/// or an operator has no deterministic kernel.
inline constexpr std::uint64_t unknown_digest = 0;

/// What the all-reduce, votes, audits and checkpoints need of a rank, whoever owns its model:
/// Tesón (Replica) or a user's script (ScriptReplica).
class Participant {
 public:
  virtual ~Participant() = default;

  virtual const job::Config& config() const = 0;
  virtual const Group& group() const = 0;
  virtual Arrays& arrays() const = 0;
  virtual TrainingState& state() const = 0;
  /// This rank's part of the memory that it shares with others, in bytes.
  virtual std::size_t own_common_bytes() const { return 0; }

  /// A digest of this rank's state. Unless it is `whole`, it covers one of
  /// ShardedState::digest_parts, and another one after the next step.
  virtual Result<std::uint64_t> digest(bool whole) const = 0;
  /// For an audit, a collective of the group: computes a wave in `gradient`, and returns a digest
  /// of the result, or `unknown_digest` on all ranks. `distort` injects a fault.
  virtual Result<std::uint64_t> recompute(int wave, float* gradient, bool distort,
                                          const std::function<void()>& on_progress) const = 0;

  virtual checkpoint::Meta describe_state() const = 0;
  /// Copies the state into the memory of `copy`, which is empty. It may use a `loan` instead.
  virtual Result<checkpoint::StateCopy> copy_state(checkpoint::StateCopy copy,
                                                   StateLoan* loan) const = 0;
};

}  // namespace teson::train

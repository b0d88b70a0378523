#pragma once

#include <cstdint>

namespace teson::torchrun {

/// The state machine of an attempt, which is one start of all ranks. A lost node ends the attempt
/// in any phase. docs/internals/architecture.md follows an attempt through its phases. Pure.
class Lifecycle {
 public:
  enum class Phase : std::uint8_t {
    preparing,    ///< the nodes put files back and reserve a port
    choosing,     ///< the first node looks for the checkpoint to resume from
    running,      ///< the ranks run
    terminating,  ///< the ranks have got a signal, and may still save
    killing,      ///< the ranks have got SIGKILL, and none may write any more
    diagnosing,   ///< no rank runs; after a failure without a clear cause, the hosts are tested
    settling,     ///< the nodes put back or discard the kept files
    over,
  };
  enum class Event : std::uint8_t {
    nodes_ready,
    checkpoint_chosen,
    terminate,
    kill,
    ranks_ended,
    decided,
    nodes_settled,
  };

  /// Returns false, and changes nothing, if the event has no meaning in the present phase.
  bool advance(Event event);

  Phase phase() const { return phase_; }
  bool is_running() const { return phase_ == Phase::running; }
  /// Whether ranks have been started, and some may still live.
  bool has_ranks() const { return phase_ >= Phase::running && phase_ <= Phase::killing; }
  /// Whether the attempt has been in the phase `terminating` or `killing`.
  bool was_cut_short() const { return last_with_ranks_ > Phase::running; }
  bool was_killed() const { return last_with_ranks_ == Phase::killing; }

 private:
  Phase phase_ = Phase::preparing;
  Phase last_with_ranks_ = Phase::running;
};

}  // namespace teson::torchrun

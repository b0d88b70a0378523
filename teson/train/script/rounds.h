#pragma once

#include <cstdint>
#include <optional>

#include "teson/train/recovery/checkpointer.h"
#include "teson/train/script/catch_up.h"
#include "teson/train/script/holders.h"
#include "teson/train/script/round_log.h"
#include "teson/train/script/script_step.h"

namespace teson::train {

/// Runs the rounds of a script that keeps its own loop: Trainer's counterpart for `teson launch`.
/// The protocol is that of docs/internals/fault_tolerance.md.
///
/// The script drives it, on one thread and alike on all workers. Lost peers are dealt with inside
/// these calls. After an error the process should end: `aborted` means that the job is over for it.
class Rounds {
 public:
  /// The replica and the membership outlive it. `connect_holders`: see Holders.
  Rounds(ScriptReplica& replica, Membership& membership, TrainerOptions options,
         Connect connect_holders);
  ~Rounds();

  /// Comes first. If the others are ahead of the replica's own state, this returns theirs: the
  /// script then goes to the boundary at which it was saved, without calling `run`. Otherwise the
  /// result is empty.
  Result<SavedState> begin();
  /// Returns once this worker has the values of all items, of which there is at least one. With
  /// shards, a step has at most batch.lanes.
  Result<SharedValues> run(const Round& round);
  /// The script is at a block that only the leader runs, and that other replicas may skip, as
  /// when a clock decides. Returns true if this replica leads: it then runs the block, and calls
  /// `leave_guard`. Any other waits until a leader has done so, or has reached the next round.
  Result<bool> reach_guard(std::uint64_t place);
  Result<void> leave_guard(std::uint64_t place);
  /// The script is at the top of a loop, where it can be saved and entered. At the first one after
  /// a step, the job writes checkpoints, admits learners, lets replicas leave, and stops.
  Result<void> boundary();
  /// The script has ended. This returns only once the controller ends the process, unless it ends
  /// a rehearsal.
  Error end(Claims claims);

  /// Has the boundary after this step saved before the script goes on, since it may raise there.
  void save_at(std::int64_t step) { save_step_ = step; }
  /// The step of the latest boundary, or else the one that the script has started from.
  std::int64_t boundary_step() const { return boundary_step_; }

  /// As of the latest round, or of the running one.
  bool leads() const { return holders_.leads() && replica_.group().leads(); }
  bool is_following() const { return catch_up_.is_following(); }
  /// Set once a stop has been saved and reported. The script then *rehearses* the next step, to
  /// record what a resumed run must reproduce. That step does not count, and any failure ends it.
  const std::optional<job::RunEnd>& stopped() const { return stopped_; }
  bool has_taken_last_step() const { return has_taken_last_step_; }
  int replicas() { return static_cast<int>(holders_.epoch().members.size()); }
  std::uint64_t incarnation() { return holders_.epoch().incarnation; }

 private:
  template <typename Attempt>
  auto in_any_epoch(const Attempt& attempt) -> decltype(attempt());
  Result<void> enter_epoch();
  Result<void> expect_same_epoch() const;
  Result<void> begin_epoch(bool was_learner);
  Result<void> leave(const Error& error);
  Result<Values> replay();
  Result<void> follow_at_boundary();
  Result<SharedValues> map(ItemValues& known);
  Result<void> compute_items(const ItemValues& done, ItemValues& known);
  bool wants_step();
  Result<void> load_items(const ItemValues& done, ItemValues& known);
  Result<bool> enter_unless_behind();
  Result<Values> step();
  Result<void> at_boundary();
  Result<void> finish(const Round& round);
  Result<void> agree_on_end(const Round& round);
  Result<job::RunEnd> report_end(bool stops);
  Result<void> begin_rehearsal(const job::RunEnd& leaders);

  ScriptReplica& replica_;
  Membership& membership_;
  TrainerOptions options_;
  Holders holders_;
  RoundLog log_;
  ScriptStep step_;
  CatchUp catch_up_;
  Checkpointer checkpointer_;
  std::optional<job::RunEnd> stopped_;
  bool has_taken_last_step_ = false;
  std::int64_t save_step_ = 0;
  std::int64_t boundary_step_ = replica_.state().step;
  std::optional<Instant> stepped_at_;         ///< of the latest step, taken or followed
  bool has_new_holders_ = false;              ///< since that step
  bool is_new_epoch_ = false;                 ///< no round has been computed in it yet
  std::optional<quorum::Outcome> outcome_;    ///< of a step that no boundary has followed yet
  std::optional<std::int64_t> committed_in_;  ///< the epoch whose votes have committed that step
};

}  // namespace teson::train

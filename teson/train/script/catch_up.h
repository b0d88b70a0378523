#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>

#include "teson/train/script/feed.h"
#include "teson/train/script/holders.h"
#include "teson/train/script/round_log.h"
#include "teson/train/script/script_step.h"

namespace teson::train {

/// Brings an epoch's learners level while its holders train.
///
/// At the first boundary after a step of the epoch, all connect, and the leader takes a snapshot.
/// A learner enters the script there, and then *follows*: it takes the values and gradients of the
/// later rounds from the leader's Feed. At a boundary where it lacks at most one step, or where the
/// log is full, the holders wait for it. Only the leader keeps a log, so a follower that outlives
/// it has to start again.
///
/// The step after a snapshot is a *witness*: the leader also logs a digest of one wave's gradient,
/// and of its state after the update. A follower that cannot reproduce both is never admitted.
///
/// Calls that return a Result are collectives of a replica. The arguments outlive it.
class CatchUp {
 public:
  CatchUp(ScriptReplica& replica, Membership& membership, const TrainerOptions& options,
          Holders& holders, ScriptStep& step)
      : replica_(replica),
        membership_(membership),
        options_(options),
        holders_(holders),
        step_(step) {}

  /// The epoch is over. The log stays.
  void disconnect();

  /// Whether this replica leads, and its next step is a witness.
  bool is_witness_due() const { return due_ == Due::gradient; }
  /// A holder has passed a round.
  Result<void> log(const Values& values);
  Result<void> log_boundary();
  /// A collective of the holders at that boundary and all later ones of the epoch. Returns whether
  /// they have admitted the learners.
  Result<bool> serve(const RoundLog& rounds);
  /// While there are learners: whether another boundary would bring their admission closer.
  bool wants_step();
  /// There are no learners any more.
  void close();

  bool is_following() const { return place_.has_value(); }
  /// Begins to follow, and returns what Script::save has written.
  Result<SavedState> learn(RoundLog& rounds);
  /// Takes the running round from the leader. A step's gradient goes to the script.
  Result<Values> replay();
  /// At a boundary: returns whether the holders have admitted this replica.
  Result<bool> try_to_enter();

 private:
  Result<bool> connect();
  Result<void> connect_follower();
  bool can_go_on();
  Result<void> expect_same(const Result<Claims>& own, const Claims& leaders) const;
  Result<void> receive();
  FeedRecord take();
  void add(FeedRecord record);
  Result<bool> should_admit();
  OnProgress progress() const;
  StateCounters& counters() const { return replica_.state(); }

  ScriptReplica& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  Holders& holders_;
  ScriptStep& step_;
  Feed feed_;
  /// What the leader has yet to log of a witness.
  enum class Due : std::uint8_t { nothing, gradient, state } due_ = Due::nothing;
  Claims leaders_state_;  ///< at this follower's boundary, if it is to be checked there

  struct Place {
    std::uint64_t leader;  ///< its instance
    std::int64_t next;     ///< the record to receive
  };
  std::optional<Place> place_;
  std::deque<FeedRecord> received_;           ///< and not used yet
  int leader_ = 0;                            ///< its rank in the link
  std::unique_ptr<comm::Communicator> link_;  ///< among all members; it ends before the feed
};

}  // namespace teson::train

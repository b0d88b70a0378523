#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>

#include "teson/train/script/feed.h"
#include "teson/train/script/holders.h"
#include "teson/train/script/round_log.h"

namespace teson::train {

/// Brings an epoch's learners level while its holders train.
///
/// At the first boundary after a step of the epoch, all connect, and the leader takes a snapshot.
/// A learner enters the script there, and then *follows*: it takes the values and gradients of the
/// later rounds from the leader's Feed. At a boundary where it lacks at most one step, or where the
/// log is full, the holders wait for it. Only the leader keeps a log, so a follower that outlives
/// it has to start again.
///
/// Calls that return a Result are collectives of a replica. The arguments outlive it.
class CatchUp {
 public:
  CatchUp(ScriptReplica& replica, Membership& membership, const TrainerOptions& options,
          Holders& holders)
      : replica_(replica), membership_(membership), options_(options), holders_(holders) {}

  /// The epoch is over. The log stays.
  void disconnect();

  /// A holder has passed a round. `sum` is a step's gradient.
  void log(const Values& values, const float* sum);
  void log_boundary();
  /// A collective of the holders at that boundary and all later ones of the epoch. Returns whether
  /// they have admitted the learners.
  Result<bool> serve(const RoundLog& rounds);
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
  Result<void> receive();
  FeedRecord take();
  Result<bool> should_admit();
  std::function<void()> progress() const;
  StateCounters& counters() const { return replica_.state(); }

  ScriptReplica& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  Holders& holders_;
  Feed feed_;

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

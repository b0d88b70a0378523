#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/quorum/lane_balance.h"
#include "teson/quorum/vote.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// What a rank brings to the vote on the running step.
struct Ballot {
  std::uint64_t sum_digest;  ///< of this rank's shard
  const job::LedgerLine& ledger;
  /// By member of the epoch. Empty if the votes say nothing about samples.
  std::span<const quorum::PlannedLanes> planned;
  bool stop, checkpoint, audit;
  Duration compute_time, apply_time;
  /// Work for the time in which the votes travel. Its failure is that of the vote.
  std::function<Result<void>()> meanwhile = [] { return Result<void>(); };
};

/// Commits a step if all replicas have the same sum, state and samples. A replica has one vote,
/// which its leader casts. Calls that return a Result are collectives of the group and the column.
/// The arguments outlive it.
class Voter {
 public:
  using Epoch = quorum::EpochRecord;

  Voter(const Participant& replica, Membership& membership, const TrainerOptions& options)
      : replica_(replica), membership_(membership), options_(options) {}

  void begin_epoch() {
    balance_ = {};
    is_audit_requested_ = false;
  }
  /// A learner copies the state after this step, and with it any damage.
  void state_copied(std::int64_t step) { copied_step_ = step; }

  /// Also moves lanes away from stragglers, in `epoch`.
  Result<quorum::Outcome> vote(comm::Communicator& column, Epoch& epoch, const Ballot& ballot);
  /// Compares the whole state after the latest step, which no vote has covered yet.
  Result<void> compare_last_states(comm::Communicator& column, const Epoch& epoch);

  /// Whether the next vote compares the whole state, which a checkpoint holds.
  bool follows_checkpoint() const;
  /// In bytes, by rank of the group, as of the last vote.
  const std::vector<std::int64_t>& memory_peaks() const { return memory_peaks_; }
  /// Whether any replica asked for an audit in the last vote.
  bool is_audit_requested() const { return is_audit_requested_; }

 private:
  /// What the leader tells the other ranks of its group.
  struct Decided {
    quorum::Outcome outcome;
    std::vector<std::int32_t> lanes;  ///< as of LaneBalance::Judgement
    bool audit = false;
  };
  Result<quorum::Vote> own_vote(const Epoch& epoch, const Ballot& ballot);
  Result<Decided> decide(const Epoch& epoch, const std::vector<quorum::Vote>& votes,
                         const Ballot& ballot, bool speaks_for_job);
  Result<void> expect_equal_states(const Epoch& epoch, const quorum::VoteResult& result) const;
  void report_mismatch(const Epoch& epoch, const std::vector<int>& ranks) const;

  const Participant& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  quorum::LaneBalance balance_;
  std::vector<std::int64_t> memory_peaks_;
  bool is_audit_requested_ = false;
  std::int64_t verified_step_ = -1;  ///< after which all of the state was found equal
  std::int64_t copied_step_ = -1;
};

}  // namespace teson::train

#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>

#include "teson/base/error.h"
#include "teson/net/channel.h"
#include "teson/quorum/member_state.h"
#include "teson/train/parallel/column.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/replica.h"

namespace teson::train {

class Follower;

/// Gives a new replica the job's state. It follows the members without a vote until only the newest
/// gradient is missing, enters as a learner, and fetches that while the members compute. Only a
/// learner that could not follow makes them pause for a transfer.
///
/// All calls are collectives of the group, on members as well. The arguments outlive it.
class Joiner {
 public:
  /// Without `channel` it does not follow.
  Joiner(Replica& replica, Membership& membership, std::optional<net::ChannelOptions> channel);
  ~Joiner();

  /// Returns when the lighthouse has proposed this replica for an epoch. Meanwhile it keeps
  /// calling `on_following`, which may be empty, with the members' step.
  Result<void> follow(const std::function<void(std::int64_t step)>& on_following);
  /// A collective of the column, in an epoch that has learners. Returns on a learner when it has
  /// the state of the epoch's base step.
  Result<void> level(const Column& column, const quorum::StartOrder& order);

 private:
  struct Progress;
  /// Lets the follower work for a moment, and sums up all ranks of the group.
  Result<Progress> advance(const quorum::EpochRecord* target);
  void use_donors(const std::vector<quorum::Member>& members);
  Result<bool> can_finish(const Column& column, const quorum::EpochRecord& record);
  Result<void> finish(const quorum::EpochRecord& record);

  Replica& replica_;
  Membership& membership_;
  std::optional<net::ChannelOptions> channel_;
  std::unique_ptr<Follower> follower_;
  std::uint64_t incarnation_ = 0;  ///< of the history that the follower copies
};

}  // namespace teson::train

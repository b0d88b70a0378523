#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/base/error.h"
#include "teson/quorum/member_state.h"
#include "teson/quorum/protocol.h"

namespace teson::quorum {
class MemberClient;
}

namespace teson::train {

class Group;

/// Who trains together, as the step loop sees it: the calls of quorum::MemberClient, whose comments
/// say what each means. One step loop calls; `hold_final`, `add_progress` and
/// `report_peer_lost` from any thread.
///
/// By itself it is one epoch, given beforehand: no quorum, no vote, no fencing. The second
/// wait_start fails, since a lost peer ends the run.
class Membership {
 public:
  explicit Membership(std::optional<quorum::StartOrder> only) : only_(std::move(only)) {}
  virtual ~Membership() = default;

  /// Nothing: this rank does not follow, or no longer.
  virtual Result<std::optional<quorum::Donors>> wait_donors() { return std::nullopt; }
  virtual void ask_to_enter() {}
  /// Tells the user of a pause in training, which should last at least announced_seconds_min.
  static constexpr double announced_seconds_min = 1;
  virtual void announce(const std::string& /*text*/) {}

  /// Blocks until there is an epoch to enter. `aborted`: this rank is to end; `invalid`: it was
  /// refused, for good.
  virtual Result<quorum::StartOrder> wait_start();
  /// `aborted` once a newer epoch than the last one returned is being formed.
  virtual Result<void> check() const { return {}; }
  /// Whether steps are committed by votes. Without: whatever is reduced is committed.
  virtual bool votes() const { return false; }

  virtual Result<void> set_level(std::int64_t /*epoch*/, std::int64_t /*step*/,
                                 std::uint64_t /*chain*/) {
    return {};
  }
  virtual Result<void> begin_step(std::int64_t /*epoch*/, std::int64_t /*step*/) { return {}; }
  virtual Result<void> hold_lane(std::int64_t /*epoch*/, std::int32_t /*lane*/) { return {}; }
  /// Called on the communicator's thread.
  virtual Result<void> hold_final(std::int64_t /*epoch*/, std::size_t /*tile*/) { return {}; }
  virtual Result<void> prepare(const quorum::Vote&) { return {}; }
  virtual Result<void> commit(std::int64_t /*epoch*/, const quorum::Outcome&) { return {}; }
  virtual void set_phase(quorum::Phase) {}
  virtual void add_progress() {}
  /// Whether a rank that the lighthouse does not hear has made progress since the last call.
  virtual bool take_unheard_progress() { return false; }
  virtual void report_peer_lost(std::int64_t /*epoch*/, std::uint64_t /*peer*/,
                                const std::string& /*why*/) {}
  virtual void report_mismatch(std::int64_t /*epoch*/, std::int64_t /*step*/,
                               const std::vector<std::uint64_t>& /*instances*/) {}

 private:
  std::optional<quorum::StartOrder> only_;
};

/// A replica group as one member. The answers are those of a `fixed` epoch, or else of the leader's
/// `client` of a lighthouse, which is null at the others. The group and the client outlive it.
///
/// `wait_donors`, `wait_start` and `set_level` are collectives of the group. The calls of a step
/// are not: they can fail only at the leader, whose result the caller adds to its next exchange.
std::unique_ptr<Membership> group_membership(const Group& group, quorum::MemberClient* client,
                                             const std::optional<quorum::StartOrder>& fixed = {});

}  // namespace teson::train

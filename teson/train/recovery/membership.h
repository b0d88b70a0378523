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
class Membership {
 public:
  virtual ~Membership() = default;

  /// Nothing: this rank does not follow, or no longer.
  virtual Result<std::optional<quorum::Donors>> wait_donors() { return std::nullopt; }
  virtual void ask_to_enter() {}
  virtual void announce(const std::string& /*text*/) {}

  /// Blocks until there is an epoch to enter. `aborted`: this rank is to end; `invalid`: it was
  /// refused, for good.
  virtual Result<quorum::StartOrder> wait_start() = 0;
  /// `aborted` once a newer epoch than the last one returned is being formed.
  virtual Result<void> check() const = 0;
  /// Whether steps are committed by votes. Without: whatever is reduced is committed.
  virtual bool votes() const = 0;

  virtual Result<void> set_level(std::int64_t epoch, std::int64_t step, std::uint64_t chain) = 0;
  virtual Result<void> begin_step(std::int64_t epoch, std::int64_t step) = 0;
  virtual Result<void> hold_lane(std::int64_t epoch, std::int32_t lane) = 0;
  /// Called on the communicator's thread.
  virtual Result<void> hold_final(std::int64_t epoch, std::size_t tile) = 0;
  virtual Result<void> prepare(const quorum::Vote& vote) = 0;
  virtual Result<void> commit(std::int64_t epoch, const quorum::Outcome& outcome) = 0;
  virtual void set_phase(quorum::Phase phase) = 0;
  virtual void add_progress() = 0;
  virtual void report_peer_lost(std::int64_t epoch, int rank, const std::string& what) = 0;
  virtual void report_mismatch(std::int64_t epoch, std::int64_t step,
                               const std::vector<int>& ranks) = 0;
};

/// One epoch, given beforehand; no quorum, no vote, no fencing. The second wait_start fails: a lost
/// peer ends the run.
class FixedMembership : public Membership {
 public:
  explicit FixedMembership(quorum::StartOrder order) : order_(std::move(order)) {}

  Result<quorum::StartOrder> wait_start() override;
  Result<void> check() const override { return {}; }
  bool votes() const override { return false; }
  Result<void> set_level(std::int64_t, std::int64_t, std::uint64_t) override { return {}; }
  Result<void> begin_step(std::int64_t, std::int64_t) override { return {}; }
  Result<void> hold_lane(std::int64_t, std::int32_t) override { return {}; }
  Result<void> hold_final(std::int64_t, std::size_t) override { return {}; }
  Result<void> prepare(const quorum::Vote&) override { return {}; }
  Result<void> commit(std::int64_t, const quorum::Outcome&) override { return {}; }
  void set_phase(quorum::Phase) override {}
  void add_progress() override {}
  void report_peer_lost(std::int64_t, int, const std::string&) override {}
  void report_mismatch(std::int64_t, std::int64_t, const std::vector<int>&) override {}

 private:
  std::optional<quorum::StartOrder> order_;
};

/// A replica group as one member. All of its ranks make the same calls in the same order, but for
/// hold_final, and get the same answers: those of `fixed`, or else of the leader's `client` of a
/// lighthouse, which is null at the others. The group and the client outlive it.
std::unique_ptr<Membership> group_membership(const Group& group, quorum::MemberClient* client,
                                             std::optional<FixedMembership> fixed = std::nullopt);

}  // namespace teson::train

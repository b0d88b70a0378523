#include "teson/train/recovery/membership.h"

#include <chrono>
#include <mutex>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/thread.h"
#include "teson/quorum/member.h"
#include "teson/train/group.h"

namespace teson::train {
namespace {

class QuorumMembership final : public Membership {
 public:
  explicit QuorumMembership(quorum::MemberClient& client) : client_(client) {}

  Result<std::optional<quorum::Donors>> wait_donors() override { return client_.wait_donors(); }
  void ask_to_enter() override { client_.ask_to_enter(); }
  void announce(const std::string& text) override { client_.announce(text); }
  Result<quorum::StartOrder> wait_start() override {
    // Ended by an order, a refusal, or the close that the worker's control actor and its parent's
    // death bring about.
    while (true) {
      auto order = client_.wait_start(std::chrono::seconds(60));
      if (order || order.error().kind != ErrorKind::timed_out) return order;
    }
  }
  Result<void> check() const override {
    if (!client_.fenced()) return {};
    return fail(ErrorKind::aborted, "a newer epoch is being formed");
  }
  bool votes() const override { return true; }
  Result<void> set_level(std::int64_t epoch, std::int64_t step, std::uint64_t chain) override {
    return client_.set_level(epoch, step, chain);
  }
  Result<void> begin_step(std::int64_t epoch, std::int64_t step) override {
    return client_.begin_step(epoch, step);
  }
  Result<void> hold_lane(std::int64_t epoch, std::int32_t lane) override {
    return client_.hold_lane(epoch, lane);
  }
  Result<void> hold_final(std::int64_t epoch, std::size_t tile) override {
    return client_.hold_final(epoch, tile);
  }
  Result<void> prepare(const quorum::Vote& vote) override { return client_.prepare(vote); }
  Result<void> commit(std::int64_t epoch, const quorum::Outcome& outcome) override {
    return client_.commit(epoch, outcome);
  }
  void set_phase(quorum::Phase phase) override { client_.set_phase(phase); }
  void add_progress() override { client_.add_progress(); }
  void report_peer_lost(std::int64_t epoch, int rank, const std::string& what) override {
    client_.report_peer_lost(epoch, rank, what);
  }
  void report_mismatch(std::int64_t epoch, std::int64_t step,
                       const std::vector<int>& ranks) override {
    client_.report_mismatch(epoch, step, ranks);
  }

 private:
  quorum::MemberClient& client_;
};

// What the leader alone is asked, and what all then answer.
class GroupMembership final : public Membership {
 public:
  GroupMembership(const Group& group, std::unique_ptr<Membership> leader, bool votes)
      : group_(group), leader_(std::move(leader)), votes_(votes) {
    TESON_CHECK(group.leads() == (leader_ != nullptr));
  }

  Result<std::optional<quorum::Donors>> wait_donors() override {
    return group_.from_leader(leader_ ? leader_->wait_donors() : Membership::wait_donors());
  }
  void ask_to_enter() override {
    if (leader_) leader_->ask_to_enter();
  }
  void announce(const std::string& text) override {
    if (leader_) leader_->announce(text);
  }
  Result<quorum::StartOrder> wait_start() override {
    TESON_TRY(const auto lost, group_.all_gather(take_lost()));
    for (const Lost& peer : lost) {
      if (leader_ && peer.epoch != 0)
        leader_->report_peer_lost(peer.epoch, static_cast<int>(peer.rank), "reported by its peer");
    }
    return group_.from_leader(leader_ ? leader_->wait_start() : quorum::StartOrder{});
  }
  Result<void> check() const override {
    return group_.agree(leader_ ? leader_->check() : Result<void>());
  }
  bool votes() const override { return votes_; }
  Result<void> set_level(std::int64_t epoch, std::int64_t step, std::uint64_t chain) override {
    return group_.agree(leader_ ? leader_->set_level(epoch, step, chain) : Result<void>());
  }
  Result<void> begin_step(std::int64_t epoch, std::int64_t step) override {
    return group_.agree(leader_ ? leader_->begin_step(epoch, step) : Result<void>());
  }
  Result<void> hold_lane(std::int64_t epoch, std::int32_t lane) override {
    return group_.agree(leader_ ? leader_->hold_lane(epoch, lane) : Result<void>());
  }
  // A tile that is final in one shard says nothing of the others: none is reported, and those of an
  // interrupted step are reduced again.
  Result<void> hold_final(std::int64_t, std::size_t) override { return {}; }
  Result<void> prepare(const quorum::Vote& vote) override {
    return group_.agree(leader_ ? leader_->prepare(vote) : Result<void>());
  }
  Result<void> commit(std::int64_t epoch, const quorum::Outcome& outcome) override {
    return group_.agree(leader_ ? leader_->commit(epoch, outcome) : Result<void>());
  }
  void set_phase(quorum::Phase phase) override {
    if (leader_) leader_->set_phase(phase);
  }
  void add_progress() override {
    if (leader_) leader_->add_progress();
  }
  void report_peer_lost(std::int64_t epoch, int rank, const std::string& what) override {
    if (leader_) return leader_->report_peer_lost(epoch, rank, what);
    const std::lock_guard lock(mutex_);
    lost_ = {epoch, rank};
  }
  void report_mismatch(std::int64_t epoch, std::int64_t step,
                       const std::vector<int>& ranks) override {
    if (leader_) leader_->report_mismatch(epoch, step, ranks);
  }

 private:
  // What another rank than the leader has noticed; told to it when all have left the epoch for
  // that.
  struct Lost {
    std::int64_t epoch = 0;  // 0: nobody
    std::int64_t rank = 0;
  };
  Lost take_lost() {
    const std::lock_guard lock(mutex_);
    return std::exchange(lost_, {});
  }

  const Group& group_;
  std::unique_ptr<Membership> leader_;
  bool votes_;
  Mutex mutex_;
  Lost lost_;
};

}  // namespace

std::unique_ptr<Membership> quorum_membership(quorum::MemberClient& client) {
  return std::make_unique<QuorumMembership>(client);
}

std::unique_ptr<Membership> group_membership(const Group& group, std::unique_ptr<Membership> leader,
                                             bool votes) {
  return std::make_unique<GroupMembership>(group, std::move(leader), votes);
}

Result<quorum::StartOrder> FixedMembership::wait_start() {
  if (!order_)
    return fail(ErrorKind::failed,
                "a peer was lost, and with cluster.fault_tolerance = false the run cannot go on");
  return std::move(*std::exchange(order_, std::nullopt));
}

}  // namespace teson::train

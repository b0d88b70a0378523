#include "teson/train/recovery/membership.h"

#include <atomic>
#include <chrono>
#include <mutex>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/thread.h"
#include "teson/quorum/member.h"
#include "teson/train/group.h"

namespace teson::train {
namespace {

// What the leader alone is asked, and what all then answer.
class GroupMembership final : public Membership {
 public:
  GroupMembership(const Group& group, quorum::MemberClient* client,
                  const std::optional<quorum::StartOrder>& fixed)
      : Membership(fixed), group_(group), client_(client), is_fixed_(fixed.has_value()) {
    TESON_CHECK((group.leads() && !is_fixed_) == (client != nullptr));
  }

  Result<std::optional<quorum::Donors>> wait_donors() override {
    return group_.from_leader(client_ ? client_->wait_donors() : Membership::wait_donors());
  }
  void ask_to_enter() override {
    if (client_) client_->ask_to_enter();
  }
  void announce(const std::string& text) override {
    if (client_) client_->announce(text);
  }
  Result<quorum::StartOrder> wait_start() override {
    TESON_TRY(const auto lost, group_.all_gather(group_.size() > 1 ? take_lost() : Lost{}));
    for (const Lost& peer : lost) {
      if (client_ && peer.epoch != 0)
        client_->report_peer_lost(peer.epoch, peer.instance, "reported by its peer");
    }
    return group_.from_leader(is_fixed_ ? Membership::wait_start() : wait_for_lighthouse());
  }
  Result<void> check() const override {
    if (!client_ || !client_->fenced()) return {};
    return fail(ErrorKind::aborted, "a newer epoch is being formed");
  }
  bool votes() const override { return !is_fixed_; }
  Result<void> set_level(std::int64_t epoch, std::int64_t step, std::uint64_t chain) override {
    return group_.agree(client_ ? client_->set_level(epoch, step, chain) : Result<void>());
  }
  Result<void> begin_step(std::int64_t epoch, std::int64_t step) override {
    return client_ ? client_->begin_step(epoch, step) : Result<void>();
  }
  Result<void> hold_lane(std::int64_t epoch, std::int32_t lane) override {
    return client_ ? client_->hold_lane(epoch, lane) : Result<void>();
  }
  // A tile that is final in one shard says nothing of the others: none is reported, and those of an
  // interrupted step are reduced again.
  Result<void> hold_final(std::int64_t epoch, std::size_t tile) override {
    return client_ && group_.size() == 1 ? client_->hold_final(epoch, tile) : Result<void>();
  }
  Result<void> prepare(const quorum::Vote& vote) override {
    return client_ ? client_->prepare(vote) : Result<void>();
  }
  Result<void> commit(std::int64_t epoch, const quorum::Outcome& outcome) override {
    return client_ ? client_->commit(epoch, outcome) : Result<void>();
  }
  void set_phase(quorum::Phase phase) override {
    if (client_) client_->set_phase(phase);
  }
  void add_progress() override {
    if (client_) return client_->add_progress();
    has_progressed_ = true;
  }
  bool take_unheard_progress() override { return has_progressed_.exchange(false); }
  void report_peer_lost(std::int64_t epoch, std::uint64_t peer, const std::string& what) override {
    if (client_) return client_->report_peer_lost(epoch, peer, what);
    const std::lock_guard lock(mutex_);
    lost_ = {epoch, peer};
  }
  void report_mismatch(std::int64_t epoch, std::int64_t step,
                       const std::vector<std::uint64_t>& instances) override {
    if (client_) client_->report_mismatch(epoch, step, instances);
  }

 private:
  // Ended by an order, a refusal, or the close that the worker's control actor and its parent's
  // death bring about.
  Result<quorum::StartOrder> wait_for_lighthouse() {
    while (client_) {
      auto order = client_->wait_start(std::chrono::seconds(60));
      if (order || order.error().kind != ErrorKind::timed_out) return order;
    }
    return {};
  }

  // What another rank than the leader has noticed; told to it when all have left the epoch for
  // that.
  struct Lost {
    std::int64_t epoch = 0;  // 0: nobody
    std::uint64_t instance = 0;
  };
  Lost take_lost() {
    const std::lock_guard lock(mutex_);
    return std::exchange(lost_, {});
  }

  const Group& group_;
  quorum::MemberClient* client_;
  bool is_fixed_;
  std::atomic<bool> has_progressed_ = false;
  Mutex mutex_;
  Lost lost_;
};

}  // namespace

std::unique_ptr<Membership> group_membership(const Group& group, quorum::MemberClient* client,
                                             const std::optional<quorum::StartOrder>& fixed) {
  return std::make_unique<GroupMembership>(group, client, fixed);
}

Result<quorum::StartOrder> Membership::wait_start() {
  if (!only_)
    return fail(ErrorKind::failed,
                "a peer was lost, and with cluster.fault_tolerance = false the run cannot go on");
  return std::move(*std::exchange(only_, std::nullopt));
}

}  // namespace teson::train

#pragma once

#include <cstdint>
#include <map>

#include "teson/base/clock.h"
#include "teson/net/loop.h"
#include "teson/train/group.h"
#include "teson/train/recovery/membership.h"

namespace teson::worker {

/// The lighthouse hears only a replica's first rank, which may be waiting for a busy other one. So
/// the others tell it when they are active. One thread; the group outlives this.
class GroupActivity {
 public:
  explicit GroupActivity(const train::Group& group) : group_(group) {
    for (int rank = 1; group.leads() && rank < group.size(); ++rank)
      receives_.emplace(rank, group.ranks().recv({}, rank, tag));
  }

  void tell_first_rank() const {
    if (!group_.leads()) group_.ranks().send({}, 0, tag);
  }
  /// It grows whenever another rank has told this one.
  Duration heard() {
    for (auto& [rank, receive] : receives_) {
      for (; receive.done() && receive.wait(); heard_ += std::chrono::seconds(1))
        receive = group_.ranks().recv({}, rank, tag);
    }
    return heard_;
  }

 private:
  static constexpr std::uint32_t tag = 6;
  const train::Group& group_;
  std::map<int, comm::Work> receives_;
  Duration heard_{};
};

/// Passes on the progress of a replica's other ranks, such as one whose abort of NCCL is slow.
class ProgressRelay {
 public:
  ProgressRelay(net::Loop& loop, const train::Group& group, train::Membership& membership)
      : loop_(loop), activity_(group), membership_(membership) {
    loop_.run([this] { look({}); });
  }
  ~ProgressRelay() {
    loop_.run([this] { timer_.cancel(); });
  }

 private:
  void look(Duration before) {
    if (membership_.take_unheard_progress()) activity_.tell_first_rank();
    const Duration heard = activity_.heard();
    if (heard > before) membership_.add_progress();
    timer_ = loop_.after(std::chrono::milliseconds(200), [=, this] { look(heard); });
  }

  net::Loop& loop_;
  GroupActivity activity_;
  train::Membership& membership_;
  net::Timer timer_;
};

}  // namespace teson::worker

#pragma once

#include <cstdint>
#include <map>

#include "teson/base/clock.h"
#include "teson/train/group.h"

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

}  // namespace teson::worker

#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

namespace teson::cluster::torchrun {

/// The cause of a hang without a suspect, whose rank says nothing.
inline constexpr std::string_view hang_of_all = "hang of all ranks";

struct RankFailure {
  int rank = 0;
  std::string cause;  ///< "SIGKILL", "exit code 3", "hang" or "ValueError: …"
  std::string traceback{};
  std::optional<int> node{};  ///< that has reported it
};

/// Whether it may only follow from another rank's failure, and so says nothing about its host.
bool is_victim(const RankFailure& failure);
/// Whether a damaged checkpoint could cause it. `earlier` has ended the last attempt that trained.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier);
bool is_disk_full(const RankFailure& failure);

/// Picks the failure that explains the others, which are in the order of their arrival. A rank
/// whose collective has failed is a victim: of another failure, or else of a suspect's hang.
RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects);

/// Counts failures between which the job has reached no new step.
class Streak {
 public:
  /// Returns whether another attempt would fail in the same way.
  bool is_hopeless_after(const std::string& cause, std::int64_t furthest_step);
  int length() const { return static_cast<int>(kinds_.size()); }

 private:
  std::int64_t step_ = 0;
  std::multiset<std::string> kinds_;
};

}  // namespace teson::cluster::torchrun

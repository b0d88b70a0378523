#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <string_view>

namespace teson::torchrun {

/// Compares the weights of torchft's groups after each commit, each rank with the same rank of the
/// other groups. python/teson/torchrun/groups/steps.py says which weights must be equal.
class GroupAudit {
 public:
  struct Report {
    std::int64_t quorum = 0;  ///< groups may commit the same step in different quorums
    std::int64_t step = 0;
    int replica = 0;
    int rank = 0;
    std::uint64_t weights = 0;  ///< a digest of sampled elements
  };

  static constexpr std::string_view remedy =
      "Check that the script averages every gradient across the groups, and that healing restores "
      "all state; if the groups are meant to differ, give --audit-groups=off";

  /// Describes a difference that this report reveals, unless a recent commit had one too.
  std::optional<std::string> add(const Report& report);
  /// Whether two groups have ever reported the same commit.
  bool has_compared() const { return has_compared_; }
  /// Describes the difference at the latest commit that could be compared, if there was one.
  std::optional<std::string> latest_difference() const;

 private:
  struct Commit {
    std::int64_t quorum = 0;
    std::int64_t step = 0;
    std::map<int, Report> first{};  ///< by rank: the first group's report
    bool is_compared = false;
    std::optional<std::string> difference{};
  };

  Commit& commit_of(const Report& report);

  std::deque<Commit> recent_;  ///< newest first
  bool has_compared_ = false;
};

}  // namespace teson::torchrun

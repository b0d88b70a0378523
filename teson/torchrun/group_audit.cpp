#include "teson/torchrun/group_audit.h"

#include <algorithm>
#include <cstddef>

#include <fmt/format.h>

namespace teson::torchrun {
namespace {

// The groups' reports travel separately, so one group's may be many commits ahead.
constexpr std::size_t audited_commits_max = 256;

}  // namespace

std::optional<std::string> GroupAudit::add(const Report& report) {
  Commit& commit = commit_of(report);
  const Report& first = commit.first.try_emplace(report.rank, report).first->second;
  if (first.replica == report.replica) return std::nullopt;
  commit.is_compared = true;
  has_compared_ = true;
  if (first.weights == report.weights || commit.difference) return std::nullopt;
  const bool is_news =
      std::ranges::none_of(recent_, [](const Commit& each) { return each.difference.has_value(); });
  const auto [lower, higher] = std::minmax(first.replica, report.replica);
  commit.difference = fmt::format("at step {}, the weights of groups {} and {} differ on rank {}",
                                  report.step, lower, higher, report.rank);
  return is_news ? commit.difference : std::nullopt;
}

std::optional<std::string> GroupAudit::latest_difference() const {
  const auto latest = std::ranges::find(recent_, true, &Commit::is_compared);
  return latest != recent_.end() ? latest->difference : std::nullopt;
}

GroupAudit::Commit& GroupAudit::commit_of(const Report& report) {
  const auto known = std::ranges::find_if(recent_, [&](const Commit& each) {
    return each.quorum == report.quorum && each.step == report.step;
  });
  if (known != recent_.end()) return *known;
  if (recent_.size() == audited_commits_max) recent_.pop_back();
  return recent_.emplace_front(Commit{.quorum = report.quorum, .step = report.step});
}

}  // namespace teson::torchrun

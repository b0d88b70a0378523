#include "teson/controller/control/audit_verdict.h"

#include <algorithm>
#include <map>
#include <optional>

#include <fmt/format.h>
#include <fmt/ranges.h>

namespace teson::controller {
namespace {

/// The replicas that computed one result twice.
struct AuditSide {
  std::set<std::string> voters;
  bool is_suspect = false;
};

std::optional<std::uint64_t> right_digest(const std::map<std::uint64_t, AuditSide>& sides) {
  std::size_t most = 0;
  for (const auto& [digest, side] : sides)
    most = std::max(most, side.voters.size());
  std::vector<std::uint64_t> leading, unsuspected;
  for (const auto& [digest, side] : sides) {
    if (side.voters.size() < most) continue;
    leading.push_back(digest);
    if (!side.is_suspect) unsuspected.push_back(digest);
  }
  if (leading.size() == 1) return leading.front();
  if (unsuspected.size() == 1) return unsuspected.front();
  return std::nullopt;
}

using ReplicasByHosts = std::map<std::set<std::string>, std::vector<int>>;

std::string replicas_and_hosts(const ReplicasByHosts& named) {
  std::vector<std::string> parts;
  for (const auto& [hosts, replicas] : named) {
    parts.push_back(fmt::format("replica{} {} on '{}'", replicas.size() > 1 ? "s" : "",
                                fmt::join(replicas, ", "), fmt::join(hosts, "', '")));
  }
  return fmt::format("{}", fmt::join(parts, " and "));
}

}  // namespace

AuditVerdict judge_audit(std::span<const AuditEvidence> evidence,
                         const std::set<std::string>& suspects) {
  const bool share_a_host = std::ranges::all_of(
      evidence, [&](const auto& each) { return each.hosts.front() == evidence[0].hosts.front(); });
  std::set<std::string> voters, unstable;
  std::map<std::uint64_t, AuditSide> sides;
  for (const AuditEvidence& each : evidence) {
    const std::string voter = share_a_host ? std::to_string(each.replica) : each.hosts.front();
    voters.insert(voter);
    if (each.digest != each.repeated) {
      unstable.insert(voter);
      continue;
    }
    AuditSide& side = sides[each.digest];
    side.voters.insert(voter);
    side.is_suspect |= std::ranges::any_of(
        each.hosts, [&](const std::string& host) { return suspects.contains(host); });
  }
  if (2 * unstable.size() > voters.size()) {
    return {.kind = AuditVerdict::Kind::nondeterministic,
            .text = "most replicas computed two different gradients from the same inputs"};
  }
  const auto right = right_digest(sides);
  AuditVerdict verdict{.kind = right ? AuditVerdict::Kind::faulty : AuditVerdict::Kind::undecided};
  ReplicasByHosts named;
  for (const AuditEvidence& each : evidence) {
    if (each.digest == right && each.repeated == right) continue;
    verdict.replicas.insert(each.replica);
    verdict.hosts.insert(each.hosts.begin(), each.hosts.end());
    named[std::set(each.hosts.begin(), each.hosts.end())].push_back(each.replica);
  }
  verdict.text = fmt::format(
      "{} computed {}", replicas_and_hosts(named),
      right ? "a wrong gradient" : "different gradients, and no majority decides which is right");
  return verdict;
}

}  // namespace teson::controller

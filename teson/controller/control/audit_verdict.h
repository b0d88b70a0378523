#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <vector>

namespace teson::controller {

/// What a replica computed in a failed audit, and where.
struct AuditEvidence {
  int replica = 0;
  std::vector<std::string> hosts;  ///< of its workers; at least one
  std::uint64_t digest = 0;
  std::uint64_t repeated = 0;  ///< the digest when it computed the wave a second time
};

struct AuditVerdict {
  enum class Kind : std::uint8_t {
    faulty,            ///< the named replicas miscompute
    undecided,         ///< some of the named replicas do, and nothing tells which
    nondeterministic,  ///< most replicas disagree with themselves, so nobody is named
  };
  Kind kind = Kind::undecided;
  std::set<int> replicas;
  std::set<std::string> hosts;  ///< of those
  std::string text;             ///< for people: what was found, and about whom
};

/// Decides who is at fault. A result is right if all who can repeat theirs agree on it, or else if
/// more hosts have it than any other. Replicas vote for themselves only where all share a host.
/// A tie goes against `suspects`, the hosts of an earlier undecided verdict. Pure.
AuditVerdict judge_audit(std::span<const AuditEvidence> evidence,
                         const std::set<std::string>& suspects);

}  // namespace teson::controller

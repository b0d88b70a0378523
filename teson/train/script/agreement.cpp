#include "teson/train/script/agreement.h"

#include <algorithm>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include <fmt/format.h>

#include "teson/base/hash.h"
#include "teson/base/lines.h"

namespace teson::train {
namespace {

struct RoundHeader {
  std::uint64_t claims = 0, tensors = 0, is_guard = 0;
  bool operator==(const RoundHeader&) const = default;
};

Result<std::vector<RoundHeader>> gather_after_guards(const Holders& holders,
                                                     const RoundHeader& own) {
  while (true) {
    TESON_TRY(auto headers, holders.gather(own));
    if (std::ranges::none_of(headers, &RoundHeader::is_guard)) return headers;
  }
}

// Returns the name and the value.
std::pair<std::string_view, std::string_view> split_claim(std::string_view line) {
  const std::string_view name = take_until(line, '\t');
  return {name, line};
}

std::string difference(std::string_view own, std::string_view leaders) {
  const auto call = split_claim(take_line(own)).second;
  const auto other_call = split_claim(take_line(leaders)).second;
  std::string_view line, other;
  while (line == other && !(own.empty() && leaders.empty())) {
    line = take_line(own);
    other = take_line(leaders);
  }
  const auto name = split_claim(line.empty() ? other : line).first;
  if (call == other_call)
    return fmt::format("at {}, this worker differs from the leader in {}", call, name);
  return fmt::format("this worker is at {}, and the leader at {}. They differ in {}", call,
                     other_call, name);
}

bool is_memory_fault(const Holders& holders, const std::vector<RoundHeader>& headers,
                     std::int64_t step) {
  std::map<std::int64_t, std::uint64_t> by_joined_at;
  for (std::size_t rank = 0; rank < headers.size(); ++rank) {
    const std::int64_t joined_at = holders.joined_at(static_cast<int>(rank));
    const std::uint64_t tensors = headers[rank].tensors;
    if (joined_at < step && by_joined_at.emplace(joined_at, tensors).first->second != tensors)
      return true;
  }
  return false;
}

std::uint64_t digest_of_claims(std::string_view claims) {
  take_line(claims);
  return hash64(claims);
}

Error divergence(const Claims& own, const Claims& leaders, std::int64_t step, bool may_be_memory) {
  return {
      ErrorKind::invalid,
      fmt::format("the workers have diverged after step {}: {}. Either a restart has lost state "
                  "that changes from step to step, or the script depends on what varies between "
                  "processes, such as a clock (docs/reference/launch.md). An edit of the "
                  "script during "
                  "a run has the same effect{}",
                  step, difference(own, leaders),
                  may_be_memory ? ". Otherwise memory is faulty: --rewind" : "")};
}

// The ranks of a replica have one state between them, so only their claims can differ.
Result<void> expect_agreement_within(const Holders& holders, const Round& round, std::int64_t step,
                                     const Result<void>& status) {
  const Group& group = holders.group();
  if (group.size() == 1) return status;
  auto own =
      status ? Result<std::string>(std::to_string(claims_digest(round))) : Failure(status.error());
  TESON_TRY(const auto digests, group.gather_agreed(std::move(own)));
  if (std::ranges::count(digests, digests.front()) == std::ssize(digests)) return {};
  TESON_TRY(const auto texts, group.gather_texts(holders.cipher().encrypt(all_claims(round))));
  TESON_TRY(const Claims first, holders.cipher().decrypt(texts.front()));
  return group.agree(expect_claims(round, first, step));
}

}  // namespace

Claims all_claims(const Round& round) {
  return fmt::format("{}the kind of call\t{}\nthe number of items\t{}\nthe items\t{}\n",
                     round.claims, static_cast<int>(round.kind), round.items.size(),
                     hash64(std::as_bytes(std::span(round.items))));
}

std::uint64_t claims_digest(const Round& round) {
  return digest_of_claims(all_claims(round));
}

Result<void> expect_claims(const Round& round, const Claims& leaders, std::int64_t step) {
  if (claims_digest(round) == digest_of_claims(leaders)) return {};
  return fail(divergence(all_claims(round), leaders, step, /*may_be_memory=*/false));
}

std::string_view call_of(const Round& round) {
  std::string_view claims = round.claims;
  return split_claim(take_line(claims)).second;
}

Result<void> expect_witness(std::string_view own, std::string_view leaders, std::int64_t step) {
  while (!own.empty() || !leaders.empty()) {
    const std::string_view line = take_line(own), other = take_line(leaders);
    if (line == other) continue;
    return fail(ErrorKind::invalid,
                "it has repeated step {}, and differs from the leader in {}. The "
                "script probably has state that a restart loses (docs/reference/launch.md). "
                "If it has none, this host or the leader's may be miscomputing",
                step, split_claim(line.empty() ? other : line).first);
  }
  return {};
}

Result<void> expect_agreement(Holders& holders, const Round& round, const Claims& digests,
                              std::int64_t step, const Result<void>& status) {
  TESON_TRY_VOID(expect_agreement_within(holders, round, step, status));
  if (holders.ranks().size() == 1) return {};
  const RoundHeader own{claims_digest(round), hash64(digests)};
  TESON_TRY(const auto headers, gather_after_guards(holders, own));
  if (std::ranges::count(headers, own) == std::ssize(headers)) return {};
  const bool same_claims =
      std::ranges::count(headers, own.claims, &RoundHeader::claims) == std::ssize(headers);
  if (same_claims && is_memory_fault(holders, headers, step)) return {};

  TESON_TRY(const auto texts,
            holders.group().texts_from_leaders(
                holders.ranks(), holders.cipher().encrypt(all_claims(round) + digests)));
  const auto leader = static_cast<std::size_t>(holders.leader());
  if (own == headers[leader]) return fail(ErrorKind::aborted, "another worker has diverged");
  TESON_TRY(const Claims leaders, holders.cipher().decrypt(texts[leader]));
  Error error = divergence(all_claims(round) + digests, leaders, step, same_claims && step > 0);
  // With other tensors it may already have added wrong gradients.
  if (own.tensors == headers[leader].tensors &&
      holders.joined_at(holders.ranks().rank()) > holders.joined_at(holders.leader()))
    error.kind = ErrorKind::failed;
  return fail(std::move(error));
}

Result<bool> meet_at_guard(const Holders& holders, std::uint64_t place) {
  TESON_TRY(const auto headers, holders.gather(RoundHeader{.claims = place, .is_guard = 1}));
  const RoundHeader& leaders = headers[static_cast<std::size_t>(holders.leader())];
  return leaders.is_guard == 0 || leaders.claims == place;
}

Result<void> wait_for_guards(const Holders& holders) {
  TESON_TRY_VOID(gather_after_guards(holders, {}));
  return {};
}

}  // namespace teson::train

#pragma once

#include <cstdint>
#include <string_view>

#include "teson/base/error.h"
#include "teson/train/script/holders.h"

namespace teson::train {

/// All that workers must agree on in a round, and its digest.
Claims all_claims(const Round& round);
std::uint64_t claims_digest(const Round& round);

/// Where in the script the round is.
std::string_view call_of(const Round& round);

/// For a worker that follows: `invalid`, with the line or the name, unless the leader's
/// `all_claims` are those of the round.
Result<void> expect_claims(const Round& round, const Claims& leaders, std::int64_t step);

/// For a worker that follows: `invalid`, with the name of the first claim that differs.
Result<void> expect_witness(std::string_view own, std::string_view leaders, std::int64_t step);

/// A collective of the holders: compares the running round and, if given, the `digests` of their
/// tensors. A worker that differs from the leader gets `invalid`, with the line or the name, and
/// the others `aborted`. A replacement whose round differs gets `failed`, so that the run goes on.
///
/// Tensors may also differ through faulty memory, which the vote finds and a rollback undoes. That
/// is assumed only if two workers differ although they have run side by side from the same state.
/// Otherwise the cause may be state that the script does not keep, which a rollback would lose.
///
/// It begins with Group::agree on this rank's `status`, in the same exchange.
Result<void> expect_agreement(Holders& holders, const Round& round, const Claims& digests,
                              std::int64_t step, const Result<void>& status = {});

/// A holder may stop at a *guard* that the others skip. So each exchange of `expect_agreement` also
/// serves one of `meet_at_guard`, and is repeated until no holder is at a guard.
///
/// Returns whether the leader is at the guard `place` too, or has gone on to a round.
Result<bool> meet_at_guard(const Holders& holders, std::uint64_t place);
/// Precedes any collective of the holders that does not follow `expect_agreement`.
Result<void> wait_for_guards(const Holders& holders);

}  // namespace teson::train

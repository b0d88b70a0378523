#pragma once

#include <cstdint>
#include <string_view>

#include "teson/base/error.h"
#include "teson/train/script/holders.h"

namespace teson::train {

/// A digest of all that workers must agree on in a round.
std::uint64_t claims_digest(const Round& round);

/// Where in the script the round is.
std::string_view call_of(const Round& round);

/// A collective of the holders: compares the running round and, if given, the `digests` of their
/// tensors. A worker that differs from the leader gets `invalid`, with the line or the name, and
/// the others `aborted`.
///
/// Tensors may also differ through faulty memory, which the vote finds and a rollback undoes. That
/// is assumed only if two workers differ although they have run side by side from the same state.
/// Otherwise the cause may be state that the script does not keep, which a rollback would lose.
Result<void> expect_agreement(Holders& holders, const Round& round, const Claims& digests,
                              std::int64_t step);

}  // namespace teson::train

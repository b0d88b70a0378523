#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace teson::data {

/// Which sample: pass over the training split, and number of the window in it. Each occurs once in
/// a run's committed history.
struct SampleId {
  std::uint64_t epoch = 0;
  std::uint64_t index = 0;
  auto operator<=>(const SampleId&) const = default;
};

/// Digest of sample ids in order, for the ledger and for comparing what replicas used.
std::uint64_t sample_hash(std::span<const SampleId> ids);

/// One microbatch of one lane. Row r is tokens[r·width … (r+1)·width): inputs are its first width -
/// 1, targets its last width - 1. A masked token t stands as ~t: it is read like others, but where
/// it is a target its loss does not count.
struct Batch {
  std::size_t rows = 0;
  std::size_t width = 0;             ///< sequence_length + 1
  std::vector<std::int64_t> tokens;  ///< [rows, width], row-major
  std::vector<SampleId> samples;     ///< one a row; empty for validation
  // Where it stands in a run; zeros for validation.
  std::uint64_t step = 0;
  std::uint32_t lane = 0;
  std::uint32_t microbatch = 0;
  /// [rows, width]: each token's position in its document. It is 0 at the start of a row and of
  /// each document, and otherwise one more than before. A token attends to its own document only.
  /// Empty if every row is one sequence; all batches of a run are alike in this.
  std::vector<std::int64_t> positions;

  /// Targets that count.
  std::int64_t targets() const;
};

}  // namespace teson::data

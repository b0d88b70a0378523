#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>

#include "teson/base/error.h"

namespace teson::checkpoint {

/// A row-major matrix within an array that is stored as blocks of columns, one block after the
/// other. So each tensor-parallel rank writes one contiguous range of it.
struct BlockedMatrix {
  std::uint64_t offset = 0;  ///< in bytes
  std::uint64_t rows = 0, blocks = 0;
  std::uint64_t bytes = 0;  ///< of one row of one block

  std::uint64_t end() const { return offset + rows * blocks * bytes; }
  bool operator==(const BlockedMatrix&) const = default;
};

/// Whether they are in order, disjoint, not empty, and within an array of so many bytes.
bool lie_within(std::span<const BlockedMatrix> matrices, std::uint64_t bytes);

using ReadBytes = std::function<Result<void>(std::uint64_t offset, std::span<std::byte> into)>;

/// Reads a range of the array, in which matrices are row-major, through `read`, which sees them as
/// they are stored.
Result<void> read_unblocked(std::span<const BlockedMatrix> matrices, std::uint64_t offset,
                            std::span<std::byte> into, const ReadBytes& read);

}  // namespace teson::checkpoint

#include "teson/checkpoint/blocked_matrix.h"

#include <algorithm>
#include <vector>

namespace teson::checkpoint {
namespace {

constexpr std::uint64_t column_blocks_max = 4096;

// `first` counts from the matrix's start.
Result<void> read_rows(const BlockedMatrix& matrix, std::uint64_t first, std::span<std::byte> into,
                       const ReadBytes& read) {
  const std::uint64_t width = matrix.blocks * matrix.bytes, last = first + into.size();
  std::vector<std::byte> stored;
  for (std::uint64_t block = 0; block < matrix.blocks; ++block) {
    // How many of this block's bytes come before a byte of the row-major matrix.
    const auto before = [&, left = block * matrix.bytes](std::uint64_t byte) {
      return byte / width * matrix.bytes + std::clamp(byte % width, left, left + matrix.bytes) -
             left;
    };
    const std::uint64_t begin = before(first), end = before(last);
    if (begin == end) continue;
    stored.resize(end - begin);
    TESON_TRY_VOID(read(matrix.offset + block * matrix.rows * matrix.bytes + begin, stored));
    for (std::uint64_t at = begin; at < end;) {
      const std::uint64_t column = at % matrix.bytes;
      const std::uint64_t count = std::min(matrix.bytes - column, end - at);
      std::copy_n(
          stored.data() + (at - begin), count,
          into.data() + (at / matrix.bytes * width + block * matrix.bytes + column - first));
      at += count;
    }
  }
  return {};
}

}  // namespace

bool lie_within(std::span<const BlockedMatrix> matrices, std::uint64_t bytes) {
  std::uint64_t end = 0;
  for (const BlockedMatrix& matrix : matrices) {
    if (matrix.offset < end || matrix.offset > bytes || matrix.rows == 0 || matrix.blocks == 0 ||
        matrix.blocks > column_blocks_max || matrix.bytes == 0 ||
        matrix.bytes > (bytes - matrix.offset) / matrix.rows / matrix.blocks)
      return false;
    end = matrix.end();
  }
  return true;
}

Result<void> read_unblocked(std::span<const BlockedMatrix> matrices, std::uint64_t offset,
                            std::span<std::byte> into, const ReadBytes& read) {
  auto next = std::ranges::upper_bound(matrices, offset, {}, &BlockedMatrix::end);
  while (!into.empty() && next != matrices.end()) {
    const bool is_inside = offset >= next->offset;
    const auto part = into.first(
        std::min<std::uint64_t>(into.size(), (is_inside ? next->end() : next->offset) - offset));
    TESON_TRY_VOID(is_inside ? read_rows(*next, offset - next->offset, part, read)
                             : read(offset, part));
    if (is_inside) ++next;
    offset += part.size();
    into = into.subspan(part.size());
  }
  return into.empty() ? Result<void>() : read(offset, into);
}

}  // namespace teson::checkpoint

#include "teson/data/megatron_index.h"

#include <array>

#include <fmt/format.h>

namespace teson::data {
namespace fs = std::filesystem;
namespace {

constexpr std::array<char, 9> index_magic = {'M', 'M', 'I', 'D', 'I', 'D', 'X', 0, 0};
constexpr std::uint64_t index_header_bytes = 34;
// By type code: uint8, int8, int16, int32, int64, two floating-point types, uint16.
constexpr std::array<std::size_t, 9> widths = {0, 1, 1, 2, 4, 8, 0, 0, 2};

template <typename T>
T next(std::ifstream& file) {
  T value{};
  file.read(reinterpret_cast<char*>(&value), sizeof value);
  return value;
}

}  // namespace

fs::path MegatronIndex::path_for(fs::path bin) {
  if (bin.extension() == ".gz" || bin.extension() == ".zst") bin.replace_extension();
  return bin.replace_extension(".idx");
}

bool MegatronIndex::exists_for(const fs::path& bin) {
  std::error_code code;
  return fs::is_regular_file(path_for(bin), code);
}

Failure MegatronIndex::damaged(std::string_view what) const {
  return fail(ErrorKind::invalid,
              "Megatron index '{}': {}; copy it again, or move it away to read the "
              ".bin alone",
              path_, what);
}

Result<MegatronIndex> MegatronIndex::open(const fs::path& path) {
  MegatronIndex index;
  index.path_ = path.string();
  for (std::ifstream* file : {&index.lengths_, &index.offsets_, &index.documents_})
    file->open(path, std::ios::binary);
  std::ifstream& header = index.lengths_;
  if (!header) return index.damaged("it cannot be opened");
  if (next<std::array<char, 9>>(header) != index_magic || next<std::uint64_t>(header) != 1)
    return index.damaged("expected it to begin with MMIDIDX and version 1");
  const auto type = next<std::uint8_t>(header);
  index.token_bytes_ = type < widths.size() ? widths[type] : 0;
  if (index.token_bytes_ == 0)
    return index.damaged(fmt::format("expected integer tokens, found type code {}", type));
  const auto sequences = index.sequences_ = next<std::uint64_t>(header);
  const auto documents = index.documents_left_ = next<std::uint64_t>(header);
  std::error_code code;
  const std::uint64_t bytes = fs::file_size(path, code);
  if (!header || code || sequences > bytes || documents > bytes ||
      index_header_bytes + 12 * sequences + 8 * documents > bytes)
    return index.damaged("it is cut short");
  index.offsets_.seekg(static_cast<std::streamoff>(index_header_bytes + 4 * sequences));
  index.documents_.seekg(static_cast<std::streamoff>(index_header_bytes + 12 * sequences));
  return index;
}

Result<std::uint64_t> MegatronIndex::next_document() {
  std::uint64_t tokens = 0;
  while (tokens == 0 && sequence_ < sequences_) {
    // Sequences that no document lists are documents of their own.
    std::uint64_t end = sequence_ + 1;
    if (documents_left_ > 0) {
      --documents_left_;
      end = next<std::uint64_t>(documents_);
    }
    if (!documents_ || end < sequence_ || end > sequences_)
      return damaged("its documents are out of order");
    for (; sequence_ < end; ++sequence_) {
      const auto length = next<std::uint32_t>(lengths_);
      if (next<std::uint64_t>(offsets_) != offset_ || !lengths_ || !offsets_)
        return damaged(fmt::format("sequence {} does not follow the one before it", sequence_));
      tokens += length;
      offset_ += length * token_bytes_;
    }
  }
  return tokens;
}

}  // namespace teson::data

#include <algorithm>
#include <atomic>
#include <cerrno>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>

#include "teson/base/check.h"
#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/little_endian.h"
#include "teson/base/read_at.h"
#include "teson/data/prepared_files.h"
#include "teson/data/token_shards.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

struct OpenShard {
  Fd file;
  fs::path path;
  ShardHeader header;
  std::uint64_t first = 0;                        ///< offset of its first token in the stream
  std::vector<std::uint64_t> checksums;           ///< by block
  std::unique_ptr<std::atomic<bool>[]> verified;  ///< by block: it was found whole

  std::uint64_t payload_bytes() const { return header.tokens * header.token_bytes; }
  std::uint64_t bytes_of_block(std::uint64_t block) const {
    return std::min<std::uint64_t>(ShardHeader::block_bytes,
                                   payload_bytes() - block * ShardHeader::block_bytes);
  }
};

Failure changed(const fs::path& path, std::uint64_t expected, std::uint64_t found) {
  return fail(ErrorKind::failed, fmt::format("token shard '{}' has changed while in use: expected "
                                             "{} bytes, found {}; somebody cut or replaced it, "
                                             "prepare the corpus again",
                                             path.string(), expected, found));
}

Result<std::uint64_t> size_of(const OpenShard& shard) {
  TESON_TRY(const auto info, stat_file(shard.file.get(), shard.path));
  return static_cast<std::uint64_t>(info.st_size);
}

/// Bytes of the file from `at` on, all that are wanted.
Result<void> read_all_at(const OpenShard& shard, std::uint64_t at, std::span<std::byte> out) {
  TESON_TRY(const std::size_t got, read_at(shard.file.get(), at, out, shard.path));
  if (got == out.size()) return {};
  return changed(shard.path, shard.header.file_bytes(), at + got);
}

/// The checksums of a shard's blocks, which its header answers for.
Result<std::vector<std::uint64_t>> read_table(const OpenShard& shard) {
  const std::uint64_t blocks =
      (shard.payload_bytes() + ShardHeader::block_bytes - 1) / ShardHeader::block_bytes;
  std::vector<std::uint64_t> checksums(blocks);
  const auto table = std::as_writable_bytes(std::span(checksums));
  TESON_TRY_VOID(read_all_at(shard, shard.header.file_bytes() - table.size(), table));
  if (hash64(table) != shard.header.table_checksum) {
    return fail(ErrorKind::invalid,
                fmt::format("token shard '{}': its table of checksums is damaged; prepare the "
                            "corpus again",
                            shard.path.string()));
  }
  return checksums;
}

Result<OpenShard> open_shard(const fs::path& folder, const ShardEntry& entry,
                             const std::string& tokenizer) {
  OpenShard shard;
  shard.path = folder / entry.file;
  const auto refuse = [&](std::string what) {
    return fail(ErrorKind::invalid, fmt::format("token shard '{}': {}; prepare the corpus again",
                                                shard.path.string(), what));
  };
  auto file = open_file(shard.path, O_RDONLY);
  if (!file) return fail(part_error(shard.path, file.error()));
  shard.file = std::move(*file);
  TESON_TRY(const std::uint64_t bytes, size_of(shard));
  if (bytes != entry.bytes)
    return refuse(fmt::format("expected {} bytes, found {}", entry.bytes, bytes));
  std::vector<std::byte> raw(std::min<std::uint64_t>(bytes, ShardHeader::header_bytes));
  TESON_TRY_VOID(read_all_at(shard, 0, raw));
  TESON_TRY(shard.header, decode_shard_header(raw, shard.path.string()));
  if (shard.header.file_bytes() != bytes) {
    return refuse(
        fmt::format("its header promises {} bytes, found {}", shard.header.file_bytes(), bytes));
  }
  if (shard.header.tokenizer != tokenizer) return refuse("it was written with another tokenizer");
  if (shard.header.tokens != entry.tokens || shard.header.table_checksum != entry.checksum) {
    return refuse("it is not the one that the manifest lists");
  }
  TESON_TRY(shard.checksums, read_table(shard));
  shard.verified = std::make_unique<std::atomic<bool>[]>(shard.checksums.size());
  return shard;
}

/// Unless somebody has done it before.
Result<void> verify_block(const OpenShard& shard, std::uint64_t number) {
  if (shard.verified[number].load(std::memory_order_relaxed)) return {};
  const std::uint64_t begin = ShardHeader::header_bytes + number * ShardHeader::block_bytes;
  std::vector<std::byte> block(shard.bytes_of_block(number));
  TESON_TRY_VOID(read_all_at(shard, begin, block));
  if (hash64(block) != shard.checksums[number]) {
    return fail(ErrorKind::invalid,
                fmt::format("token shard '{}': block {} of {} (bytes {} to {}) is damaged; prepare "
                            "the corpus again (teson prepare RUN_FOLDER/config.toml)",
                            shard.path.string(), number + 1, shard.checksums.size(), begin,
                            begin + block.size() - 1));
  }
  shard.verified[number].store(true, std::memory_order_relaxed);
  return {};
}

/// See TokenStream::read.
std::int64_t shown(TokenId id) {
  return (id & masked_bit) == 0 ? std::int64_t{id} : ~std::int64_t{id ^ masked_bit};
}

/// As ShardWriter was given it.
TokenId read_token(const ShardHeader& header, std::span<const std::byte> bytes, std::size_t i) {
  if (header.token_bytes == 4) return get_number<std::uint32_t>(bytes, i * 4);
  const TokenId id = get_number<std::uint16_t>(bytes, i * 2);
  constexpr TokenId highest = 1 << 15;
  return header.masked && (id & highest) != 0 ? (id ^ highest) | masked_bit : id;
}

}  // namespace

struct TokenStream::State {
  std::vector<OpenShard> shards;
  std::vector<TokenId> memory;
  std::uint64_t size = 0;
};

Result<TokenStream> TokenStream::open(const fs::path& folder,
                                      const std::vector<ShardEntry>& entries,
                                      const std::string& tokenizer_fingerprint) {
  auto state = std::make_shared<State>();
  for (const ShardEntry& entry : entries) {
    auto shard = open_shard(folder, entry, tokenizer_fingerprint);
    if (!shard && shard.error().kind == ErrorKind::overloaded) {
      return fail(
          shard.error().in(fmt::format("{} token shards are to be open at once", entries.size())));
    }
    if (!shard) return fail(shard.error());
    shard->first = state->size;
    state->size += entry.tokens;
    state->shards.push_back(std::move(*shard));
  }
  TokenStream stream;
  stream.state_ = std::move(state);
  return stream;
}

TokenStream TokenStream::from_memory(std::vector<TokenId> tokens) {
  auto state = std::make_shared<State>();
  state->size = tokens.size();
  state->memory = std::move(tokens);
  TokenStream stream;
  stream.state_ = std::move(state);
  return stream;
}

std::uint64_t TokenStream::size() const {
  return state_->size;
}

bool TokenStream::masked() const {
  const auto& shards = state_->shards;
  return std::any_of(shards.begin(), shards.end(),
                     [](const OpenShard& shard) { return shard.header.masked; });
}

Result<void> TokenStream::read(std::uint64_t offset, std::span<std::int64_t> out) const {
  TESON_CHECK(offset <= size() && out.size() <= size() - offset, offset, out.size(), size());
  if (state_->shards.empty()) {
    for (std::size_t i = 0; i < out.size(); ++i)
      out[i] = shown(state_->memory[offset + i]);
    return {};
  }
  auto shard =
      std::upper_bound(state_->shards.begin(), state_->shards.end(), offset,
                       [](std::uint64_t at, const OpenShard& each) { return at < each.first; });
  --shard;
  std::vector<std::byte> raw;
  while (!out.empty()) {
    const std::uint64_t skip = offset - shard->first;
    const std::size_t count = std::min<std::uint64_t>(out.size(), shard->header.tokens - skip);
    const std::uint32_t width = shard->header.token_bytes;
    for (std::uint64_t block = skip * width / ShardHeader::block_bytes;
         block * ShardHeader::block_bytes < (skip + count) * width; ++block)
      TESON_TRY_VOID(verify_block(*shard, block));
    raw.resize(count * width);
    TESON_TRY_VOID(read_all_at(*shard, ShardHeader::header_bytes + skip * width, raw));
    for (std::size_t i = 0; i < count; ++i)
      out[i] = shown(read_token(shard->header, raw, i));
    out = out.subspan(count);
    offset += count;
    ++shard;
  }
  return {};
}

Result<void> TokenStream::verify(
    const std::function<Result<void>(std::uint64_t bytes)>& advance) const {
  for (const OpenShard& shard : state_->shards) {
    for (std::uint64_t block = 0; block < shard.checksums.size(); ++block) {
      TESON_TRY_VOID(verify_block(shard, block));
      TESON_TRY_VOID(advance(shard.bytes_of_block(block)));
    }
  }
  return {};
}

Result<void> TokenStream::check_sizes() const {
  for (const OpenShard& shard : state_->shards) {
    TESON_TRY(const std::uint64_t bytes, size_of(shard));
    if (bytes != shard.header.file_bytes())
      return changed(shard.path, shard.header.file_bytes(), bytes);
  }
  return {};
}

}  // namespace teson::data

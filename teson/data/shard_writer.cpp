#include <algorithm>
#include <array>
#include <cerrno>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/check.h"
#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/little_endian.h"
#include "teson/data/token_shards.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

std::string shard_name(const std::string& split, std::size_t number) {
  return fmt::format("{}-{:05}.tokens", split, number);
}

}  // namespace

std::vector<ShardEntry> finished_shards(const fs::path& folder, const std::string& split,
                                        const std::string& tokenizer_fingerprint) {
  std::vector<ShardEntry> entries;
  while (true) {
    const std::string name = shard_name(split, entries.size());
    const auto file = open_file(folder / name, O_RDONLY);
    std::array<std::byte, ShardHeader::header_bytes> bytes{};
    if (!file ||
        ::pread(file->get(), bytes.data(), bytes.size(), 0) != static_cast<ssize_t>(bytes.size()))
      return entries;
    const auto header = decode_shard_header(bytes, name);
    if (!header) return entries;
    const ShardEntry entry{.file = name,
                           .tokens = header->tokens,
                           .bytes = header->file_bytes(),
                           .checksum = header->table_checksum};
    const auto stream = TokenStream::open(folder, {entry}, tokenizer_fingerprint);
    if (!stream || !stream->verify([](std::uint64_t) { return Result<void>{}; })) return entries;
    entries.push_back(entry);
  }
}

struct ShardWriter::State {
  fs::path folder;
  std::string split;
  std::string tokenizer;
  std::uint64_t shard_tokens_max;
  bool masked;
  std::uint32_t token_bytes;

  Fd file;  ///< of the shard being written, if any
  fs::path path;
  std::uint64_t tokens = 0;  ///< in this shard
  std::string block;         ///< not yet written
  std::string table;         ///< checksums of the blocks written
  std::vector<ShardEntry> entries;

  Result<void> begin() {
    path = folder / shard_name(split, entries.size());
    if (::unlink(path.c_str()) != 0 && errno != ENOENT) return fail_errno("remove", path, errno);
    TESON_TRY(file, open_file(path, O_WRONLY | O_CREAT | O_EXCL));
    tokens = 0;
    table.clear();
    return write_all(file.get(), std::string(ShardHeader::header_bytes, '\0'), path);
  }

  Result<void> flush_block() {
    if (block.empty()) return {};
    put_number<std::uint64_t>(table, hash64(block));
    TESON_TRY_VOID(write_all(file.get(), block, path));
    block.clear();
    return {};
  }

  Result<void> append(std::span<const TokenId> ids) {
    while (!ids.empty()) {
      if (!file) TESON_TRY_VOID(begin());
      const std::uint64_t room = std::min<std::uint64_t>(
          shard_tokens_max - tokens, (ShardHeader::block_bytes - block.size()) / token_bytes);
      const auto now = ids.first(std::min<std::uint64_t>(room, ids.size()));
      for (const TokenId id : now) {
        if (token_bytes == 2) {
          // The highest bit of the four bytes becomes that of the two.
          put_number<std::uint16_t>(block, static_cast<std::uint16_t>(id | id >> 16));
        } else {
          put_number<std::uint32_t>(block, id);
        }
      }
      tokens += now.size();
      ids = ids.subspan(now.size());
      if (block.size() == ShardHeader::block_bytes) TESON_TRY_VOID(flush_block());
      if (tokens == shard_tokens_max) TESON_TRY_VOID(end());
    }
    return {};
  }

  Result<void> end() {
    const std::size_t padding = (8 - tokens * token_bytes % 8) % 8;
    TESON_TRY_VOID(flush_block());
    TESON_TRY_VOID(write_all(file.get(), std::string(padding, '\0') + table, path));
    const ShardHeader header{.token_bytes = token_bytes,
                             .masked = masked,
                             .tokens = tokens,
                             .tokenizer = tokenizer,
                             .table_checksum = hash64(table)};
    // The rest must be on the disk before the header says so.
    TESON_TRY_VOID(sync_file(file.get(), path));
    if (::lseek(file.get(), 0, SEEK_SET) != 0) return fail_errno("seek", path, errno);
    TESON_TRY_VOID(write_all(file.get(), encode_shard_header(header), path));
    TESON_TRY_VOID(sync_file(file.get(), path));
    file.reset();
    entries.push_back({.file = path.filename().string(),
                       .tokens = tokens,
                       .bytes = header.file_bytes(),
                       .checksum = header.table_checksum});
    return {};
  }
};

ShardWriter::ShardWriter(fs::path folder, std::string split, const Tokenizer& tokenizer,
                         bool masked, std::uint64_t shard_tokens_max,
                         std::vector<ShardEntry> finished)
    : state_(std::make_unique<State>()) {
  TESON_CHECK(shard_tokens_max > 0);
  state_->folder = std::move(folder);
  state_->split = std::move(split);
  state_->entries = std::move(finished);
  state_->tokenizer = tokenizer.fingerprint();
  state_->shard_tokens_max = shard_tokens_max;
  state_->masked = masked;
  state_->token_bytes = tokenizer.vocabulary_size() <= (masked ? 1 << 15 : 1 << 16) ? 2 : 4;
}
ShardWriter::ShardWriter(ShardWriter&&) noexcept = default;
ShardWriter::~ShardWriter() = default;

Result<void> ShardWriter::append(std::span<const TokenId> ids) {
  return state_->append(ids);
}

Result<std::vector<ShardEntry>> ShardWriter::finish() {
  if (state_->file) TESON_TRY_VOID(state_->end());
  TESON_TRY_VOID(sync_folder(state_->folder));
  return std::move(state_->entries);
}

}  // namespace teson::data

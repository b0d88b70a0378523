#include "teson/checkpoint/shard_file.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/little_endian.h"

namespace teson::checkpoint {
namespace {

constexpr std::array<char, 8> magic = {'T', 'E', 'S', 'O', 'N', 'S', 'H', 'D'};
constexpr std::uint32_t version = 1;
constexpr std::size_t name_at = 48;
constexpr std::size_t name_field = 64;
constexpr std::size_t hash_at = shard_header_bytes - 8;
constexpr std::uint64_t write_back_bytes = 16U << 20;
constexpr std::uint64_t read_ahead_bytes_max = 8U << 20;

template <typename T>
void put(std::span<std::byte> page, std::size_t at, T value) {
  std::memcpy(page.data() + at, &value, sizeof value);
}

/// The whole blocks that one system call takes: they are hashed while they are in the cache.
std::uint64_t chunk_bytes(const ShardHeader& header) {
  constexpr std::uint64_t chunk_blocks_max = 16, wanted = 1U << 20;
  return header.block_bytes *
         std::clamp<std::uint64_t>(wanted / header.block_bytes, 1, chunk_blocks_max);
}

Result<void> check_bounds(const ShardHeader& header) {
  const auto bad = [](std::string what) {
    return fail(ErrorKind::invalid, "shard header: " + what);
  };
  if (!is_section_name(header.section)) return bad("the section name is not a valid one");
  if (header.section_bytes > section_bytes_max) {
    return bad(fmt::format("section of {} bytes, the limit is {}", header.section_bytes,
                           section_bytes_max));
  }
  if (header.offset > header.section_bytes ||
      header.payload_bytes > header.section_bytes - header.offset) {
    return bad(fmt::format("bytes {}+{} lie outside the section of {}", header.offset,
                           header.payload_bytes, header.section_bytes));
  }
  if (header.count > shards_per_section_max || header.index >= header.count) {
    return bad(fmt::format("file {} of {}", header.index, header.count));
  }
  if (header.block_bytes == 0 || header.block_bytes > block_bytes_max) {
    return bad(
        fmt::format("blocks of {} bytes, expected 1 to {}", header.block_bytes, block_bytes_max));
  }
  return {};
}

std::uint64_t whole_checksum(std::span<const std::byte> header_page,
                             std::span<const std::uint64_t> table) {
  return hash64(std::as_bytes(table), get_number<std::uint64_t>(header_page, hash_at));
}

}  // namespace

bool is_section_name(std::string_view name) {
  const auto plain = [](char c) { return (c >= 'a' && c <= 'z') || (c >= '0' && c <= '9'); };
  return !name.empty() && name.size() <= section_name_bytes_max && plain(name.front()) &&
         std::all_of(name.begin(), name.end(),
                     [&](char c) { return plain(c) || c == '_' || c == '-' || c == '.'; });
}

std::string shard_file_name(std::string_view section, std::uint32_t index) {
  return fmt::format("{}-{:05}.bin", section, index);
}

std::array<std::byte, shard_header_bytes> encode_shard_header(const ShardHeader& header) {
  TESON_CHECK(check_bounds(header).has_value(), header.section, header.payload_bytes);
  std::array<std::byte, shard_header_bytes> page{};
  put(page, 0, magic);
  put(page, 8, version);
  put(page, 12, header.block_bytes);
  put(page, 16, header.section_bytes);
  put(page, 24, header.offset);
  put(page, 32, header.payload_bytes);
  put(page, 40, header.index);
  put(page, 44, header.count);
  std::memcpy(page.data() + name_at, header.section.data(), header.section.size());
  put(page, hash_at, hash64(std::span(page).first(hash_at)));
  return page;
}

Result<ShardHeader> decode_shard_header(std::span<const std::byte> page) {
  if (page.size() < shard_header_bytes) {
    return fail(ErrorKind::invalid, fmt::format("shard header: {} bytes, expected {}", page.size(),
                                                shard_header_bytes));
  }
  if (std::memcmp(page.data(), magic.data(), magic.size()) != 0) {
    return fail(ErrorKind::invalid, "shard header: it does not begin with TESONSHD");
  }
  if (get_number<std::uint64_t>(page, hash_at) != hash64(page.first(hash_at))) {
    return fail(ErrorKind::invalid, "shard header: its checksum does not match");
  }
  if (const auto found = get_number<std::uint32_t>(page, 8); found != version) {
    return fail(ErrorKind::invalid,
                fmt::format("shard header: format {}, this program reads {}", found, version));
  }
  const char* name = reinterpret_cast<const char*>(page.data()) + name_at;
  ShardHeader header{.section = std::string(name, ::strnlen(name, name_field)),
                     .section_bytes = get_number<std::uint64_t>(page, 16),
                     .offset = get_number<std::uint64_t>(page, 24),
                     .payload_bytes = get_number<std::uint64_t>(page, 32),
                     .index = get_number<std::uint32_t>(page, 40),
                     .count = get_number<std::uint32_t>(page, 44),
                     .block_bytes = get_number<std::uint32_t>(page, 12)};
  TESON_TRY_VOID(check_bounds(header));
  return header;
}

std::uint64_t shard_blocks(const ShardHeader& header) {
  return (header.payload_bytes + header.block_bytes - 1) / header.block_bytes;
}

std::uint64_t shard_file_bytes(const ShardHeader& header) {
  return shard_header_bytes + header.payload_bytes + sizeof(std::uint64_t) * shard_blocks(header);
}

Result<std::uint64_t> write_shard(Disk& disk, const std::filesystem::path& path,
                                  const ShardHeader& header, std::span<const std::byte> payload,
                                  std::stop_token stop) {
  TESON_CHECK(payload.size() == header.payload_bytes, payload.size(), header.payload_bytes);
  const auto block = [&](std::uint64_t at,
                         std::size_t bytes) -> Result<std::span<const std::byte>> {
    return payload.subspan(at, bytes);
  };
  return write_shard(disk, path, header, block, stop);
}

Result<std::uint64_t> write_shard(Disk& disk, const std::filesystem::path& path,
                                  const ShardHeader& header, const PayloadBlock& payload,
                                  const std::stop_token& stop) {
  const auto page = encode_shard_header(header);
  TESON_TRY(const Fd file, disk.create(path));
  TESON_TRY_VOID(disk.write(file.get(), page, path));
  std::vector<std::uint64_t> table;
  table.reserve(shard_blocks(header));
  for (std::uint64_t at = 0; at < header.payload_bytes; at += chunk_bytes(header)) {
    if (stop.stop_requested()) {
      return fail(ErrorKind::aborted, fmt::format("writing '{}' was cancelled", path.string()));
    }
    TESON_TRY(const auto chunk,
              payload(at, std::min(chunk_bytes(header), header.payload_bytes - at)));
    for (auto rest = chunk; !rest.empty();) {
      const auto block = rest.first(std::min<std::size_t>(rest.size(), header.block_bytes));
      table.push_back(hash64(block));
      rest = rest.subspan(block.size());
    }
    TESON_TRY_VOID(disk.write(file.get(), chunk, path));
    // The disk works while the rest is hashed, and leaves little for the final sync.
    if (at > 0 && at % write_back_bytes == 0)
      (void)::sync_file_range(file.get(), 0, static_cast<off_t>(at), SYNC_FILE_RANGE_WRITE);
  }
  TESON_TRY_VOID(disk.write(file.get(), std::as_bytes(std::span(table)), path));
  TESON_TRY_VOID(disk.sync(file.get(), path));
  return whole_checksum(page, table);
}

Result<ShardReader> ShardReader::open(const std::filesystem::path& path,
                                      const ShardHeader& expected, std::uint64_t checksum) {
  ShardReader reader;
  TESON_TRY(reader.file_, InputFile::open(path));
  if (reader.file_.size() != shard_file_bytes(expected)) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' has {} bytes, the manifest says {}", path.string(),
                            reader.file_.size(), shard_file_bytes(expected)));
  }
  std::array<std::byte, shard_header_bytes> page;
  TESON_TRY_VOID(reader.file_.read(0, page));
  auto header = decode_shard_header(page);
  if (!header) return fail(header.error().in(fmt::format("'{}'", path.string())));
  if (*header != expected) {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' holds file {} of {} of section '{}', bytes {}+{}; the manifest expects "
                    "file {} of {} of '{}', bytes {}+{}",
                    path.string(), header->index, header->count, header->section, header->offset,
                    header->payload_bytes, expected.index, expected.count, expected.section,
                    expected.offset, expected.payload_bytes));
  }
  reader.header_ = std::move(*header);
  reader.table_.resize(shard_blocks(expected));
  TESON_TRY_VOID(reader.file_.read(shard_header_bytes + expected.payload_bytes,
                                   std::as_writable_bytes(std::span(reader.table_))));
  if (const auto found = whole_checksum(page, reader.table_); found != checksum) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}': its table of checksums gives {:016x}, the manifest says {:016x}",
                            path.string(), found, checksum));
  }
  return reader;
}

Result<void> ShardReader::read_blocks(std::uint64_t at, std::span<std::byte> blocks) const {
  TESON_TRY_VOID(file_.read(shard_header_bytes + at, blocks));
  for (; !blocks.empty(); at += header_.block_bytes) {
    const auto block = blocks.first(std::min<std::size_t>(blocks.size(), header_.block_bytes));
    blocks = blocks.subspan(block.size());
    const std::uint64_t number = at / header_.block_bytes, found = hash64(block);
    if (found == table_[number]) continue;
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "'{}': block {} (section '{}', bytes {} to {}) has checksum {:016x}, expected {:016x}",
            file_.path().string(), number, header_.section, header_.offset + at,
            header_.offset + at + block.size(), found, table_[number]));
  }
  return {};
}

Result<void> ShardReader::read(std::uint64_t offset, std::span<std::byte> into) const {
  TESON_CHECK(offset <= header_.payload_bytes && into.size() <= header_.payload_bytes - offset,
              offset, into.size(), header_.payload_bytes);
  const std::uint64_t block = header_.block_bytes;
  const bool is_remote = file_.is_remote();
  while (!into.empty()) {
    const std::uint64_t window_end = window_at_ + window_.size();
    // A bucket's round trips are slow, so consecutive small reads fetch more and more.
    const std::uint64_t ahead =
        is_remote && offset == window_end ? std::min(2 * window_.size(), read_ahead_bytes_max) : 0;
    const std::uint64_t window_bytes = std::max(block, ahead / block * block);
    std::size_t done = 0;
    if (offset >= window_at_ && offset < window_end) {
      done = std::min(into.size(), window_end - offset);
      std::memcpy(into.data(), window_.data() + (offset - window_at_), done);
    } else if (offset % block == 0 && into.size() >= window_bytes) {
      done = into.size() / block * block;
      if (!is_remote) done = std::min(done, chunk_bytes(header_));
      TESON_TRY_VOID(read_blocks(offset, into.first(done)));
    } else {
      auto blocks = std::exchange(window_, {});
      window_at_ = offset / block * block;
      blocks.resize(std::min(window_bytes, header_.payload_bytes - window_at_));
      TESON_TRY_VOID(read_blocks(window_at_, blocks));
      window_ = std::move(blocks);
    }
    into = into.subspan(done);
    offset += done;
  }
  return {};
}

Result<void> ShardReader::verify(const std::stop_token& stop) const {
  const std::uint64_t step = chunk_bytes(header_) * (file_.is_remote() ? 32 : 1);
  std::vector<std::byte> blocks;
  for (std::uint64_t at = 0; at < header_.payload_bytes; at += step) {
    if (stop.stop_requested())
      return fail(ErrorKind::aborted,
                  fmt::format("reading '{}' was stopped", file_.path().string()));
    blocks.resize(std::min(step, header_.payload_bytes - at));
    TESON_TRY_VOID(read_blocks(at, blocks));
  }
  return {};
}

}  // namespace teson::checkpoint

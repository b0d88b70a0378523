#include <boost/algorithm/hex.hpp>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/little_endian.h"
#include "teson/data/token_shards.h"

namespace teson::data {
namespace {

constexpr std::string_view magic = "TESONTOK";
constexpr std::uint64_t tokens_max = 1ULL << 40;
constexpr std::size_t fingerprint_bytes = 32;
constexpr std::size_t checksum_at = ShardHeader::header_bytes - 8;

std::string from_hex(const std::string& text) {
  TESON_CHECK(text.size() == 2 * fingerprint_bytes, text);
  TESON_CHECK(text.find_first_not_of("0123456789abcdef") == std::string::npos, text);
  return boost::algorithm::unhex(text);
}

std::string to_hex(std::span<const std::byte> bytes) {
  std::string text;
  for (const std::byte byte : bytes)
    text += fmt::format("{:02x}", std::to_integer<unsigned>(byte));
  return text;
}

}  // namespace

std::uint64_t ShardHeader::file_bytes() const {
  const std::uint64_t payload = tokens * token_bytes;
  const std::uint64_t padded = (payload + 7) / 8 * 8;
  return header_bytes + padded + (payload + block_bytes - 1) / block_bytes * 8;
}

std::string encode_shard_header(const ShardHeader& header) {
  std::string out(magic);
  put_number<std::uint32_t>(out, ShardHeader::format_version);
  put_number<std::uint32_t>(out, header.token_bytes);
  put_number<std::uint64_t>(out, header.tokens);
  put_number<std::uint32_t>(out, ShardHeader::block_bytes);
  put_number<std::uint32_t>(out, header.masked ? 1 : 0);
  out += from_hex(header.tokenizer);
  put_number<std::uint64_t>(out, header.table_checksum);
  put_number<std::uint64_t>(out, hash64(out));
  TESON_CHECK(out.size() == ShardHeader::header_bytes, out.size());
  return out;
}

Result<ShardHeader> decode_shard_header(std::span<const std::byte> bytes, std::string_view name) {
  const auto refuse = [&](std::string what) {
    return fail(ErrorKind::invalid,
                fmt::format("token shard '{}': {}; prepare the corpus again", name, what));
  };
  if (bytes.size() < ShardHeader::header_bytes) {
    return refuse(fmt::format("expected a header of {} bytes, found {}", ShardHeader::header_bytes,
                              bytes.size()));
  }
  bytes = bytes.first(ShardHeader::header_bytes);
  if (std::memcmp(bytes.data(), magic.data(), magic.size()) != 0)
    return refuse("not a token shard, or not written to its end");
  if (const auto version = get_number<std::uint32_t>(bytes, 8);
      version != ShardHeader::format_version) {
    return refuse(
        fmt::format("expected version {}, found {}", ShardHeader::format_version, version));
  }
  if (get_number<std::uint64_t>(bytes, checksum_at) != hash64(bytes.first(checksum_at))) {
    return refuse("the header's checksum does not fit: it is damaged");
  }
  ShardHeader header;
  header.token_bytes = get_number<std::uint32_t>(bytes, 12);
  header.tokens = get_number<std::uint64_t>(bytes, 16);
  const auto masked = get_number<std::uint32_t>(bytes, 28);
  header.masked = masked == 1;
  header.tokenizer = to_hex(bytes.subspan(32, fingerprint_bytes));
  header.table_checksum = get_number<std::uint64_t>(bytes, 64);
  if ((header.token_bytes != 2 && header.token_bytes != 4) || header.tokens > tokens_max ||
      get_number<std::uint32_t>(bytes, 24) != ShardHeader::block_bytes || masked > 1) {
    return refuse("impossible values in the header");
  }
  return header;
}

}  // namespace teson::data

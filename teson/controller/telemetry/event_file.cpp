#include "teson/controller/telemetry/event_file.h"

#include <algorithm>
#include <array>

#include <boost/crc.hpp>
#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/host_name.h"
#include "teson/base/little_endian.h"
#include "teson/base/parse_number.h"

namespace teson::controller {
namespace {

constexpr std::string_view event_file_prefix = "events.out.tfevents.";
constexpr std::string_view event_file_suffix = ".teson";

using Crc32c = boost::crc_optimal<32, 0x1edc6f41, ~0U, ~0U, true, true>;

// Masked as in records, so that a checksum over bytes that hold one is no special number.
std::uint32_t masked_crc(std::string_view bytes) {
  Crc32c sum;
  sum.process_bytes(bytes.data(), bytes.size());
  const std::uint32_t crc = sum.checksum();
  return (crc >> 15 | crc << 17) + 0xa282ead8U;
}

std::string record(const std::string& event) {
  std::string bytes;
  put_number(bytes, std::uint64_t{event.size()});
  put_number(bytes, masked_crc(bytes));
  bytes += event;
  put_number(bytes, masked_crc(event));
  return bytes;
}

// Protobuf: a field is its number and wire type, then the value.
enum WireType : std::uint8_t { varint = 0, fixed64 = 1, bytes = 2, fixed32 = 5 };

void put_varint(std::string& out, std::uint64_t value) {
  for (; value >= 0x80; value >>= 7)
    out += static_cast<char>(value | 0x80);
  out += static_cast<char>(value);
}

void put_key(std::string& out, int field, WireType type) {
  put_varint(out, static_cast<std::uint64_t>(field << 3 | type));
}

void put_bytes(std::string& out, int field, std::string_view value) {
  put_key(out, field, bytes);
  put_varint(out, value.size());
  out += value;
}

std::string event_at(std::int64_t wall_ns) {
  std::string event;
  put_key(event, 1, fixed64);
  // In two parts: as one number, nanoseconds are more than a double holds.
  const std::int64_t seconds = wall_ns / 1'000'000'000;
  put_number(event,
             static_cast<double>(seconds) + static_cast<double>(wall_ns % 1'000'000'000) / 1e9);
  return event;
}

// The fields that follow the time in a record's event. Removes the record from `records`.
std::string_view take_fields(std::string_view& records) {
  constexpr std::size_t header_size = 12;
  constexpr std::size_t time_size = 9;
  constexpr std::size_t checksum_size = 4;
  // Only short records are of interest, whose size is in their first byte.
  const std::size_t size = records.empty() ? 0 : static_cast<unsigned char>(records.front());
  if (size < time_size || records.size() < header_size + size + checksum_size) return {};
  const std::string_view fields = records.substr(header_size + time_size, size - time_size);
  records.remove_prefix(header_size + size + checksum_size);
  return fields;
}

}  // namespace

std::string first_record(std::int64_t wall_ns) {
  std::string event = event_at(wall_ns);
  put_bytes(event, 3, "brain.Event:2");
  return record(event);
}

std::string start_record(std::int64_t wall_ns, std::int64_t step) {
  std::string session_log;
  put_key(session_log, 1, varint);
  put_varint(session_log, 1);  // SessionLog.START
  std::string event = event_at(wall_ns);
  put_key(event, 2, varint);
  put_varint(event, static_cast<std::uint64_t>(step));
  put_bytes(event, 7, session_log);
  return record(event);
}

std::string scalar_record(std::int64_t wall_ns, std::int64_t step,
                          const std::vector<Scalar>& scalars) {
  std::string summary;
  for (const Scalar& scalar : scalars) {
    std::string value;
    put_bytes(value, 1, scalar.name);
    put_key(value, 2, fixed32);
    put_number(value, static_cast<float>(scalar.value));
    put_bytes(summary, 1, value);
  }
  std::string event = event_at(wall_ns);
  put_key(event, 2, varint);
  put_varint(event, static_cast<std::uint64_t>(step));
  put_bytes(event, 5, summary);
  return record(event);
}

Result<Fd> create_event_file(const std::filesystem::path& folder, std::int64_t wall_ns) {
  // Files of one folder are read in the order of their names.
  const std::filesystem::path path =
      folder / fmt::format("{}{}.{}.{}{}", event_file_prefix, wall_ns / 1'000'000'000, host_name(),
                           ::getpid(), event_file_suffix);
  TESON_TRY(Fd fd, open_file(path, O_WRONLY | O_CREAT | O_APPEND));
  TESON_TRY_VOID(write_all(fd.get(), first_record(wall_ns), path));
  return fd;
}

// Earlier releases used no suffix, and a host's name can make their names look like a script's. But
// their second record is a `start_record`. SummaryWriter writes one only third, for `purge_step`.
bool is_own_event_file(const std::filesystem::path& path) {
  const std::string name = path.filename();
  if (!name.starts_with(event_file_prefix)) return false;
  if (name.ends_with(event_file_suffix)) return true;
  if (!parse_number<int>(name.substr(name.rfind('.') + 1))) return false;
  std::array<char, 128> head{};
  const auto fd = open_file(path, O_RDONLY);
  const ssize_t size = fd ? ::read(fd->get(), head.data(), head.size()) : 0;
  std::string_view records(head.data(), std::max<ssize_t>(size, 0));
  constexpr std::string_view session_start = "\x3a\x02\x08\x01";
  return take_fields(records).ends_with("brain.Event:2") &&
         take_fields(records).ends_with(session_start);
}

}  // namespace teson::controller

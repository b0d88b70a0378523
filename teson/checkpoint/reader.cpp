#include <algorithm>
#include <cmath>
#include <map>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/parse_number.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/checkpoint/files.h"
#include "teson/checkpoint/manifest.h"
#include "teson/checkpoint/names.h"
#include "teson/checkpoint/shard_file.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;

/// The manifest, and the files that reads have needed lately.
struct Reader::Files {
  static constexpr std::size_t open_max = 32;

  Result<ShardReader> open(const ManifestSection& section, std::uint32_t index) const {
    return ShardReader::open(folder / shard_file_name(section.name, index),
                             expected_header(manifest, section, index),
                             section.shards[index].checksum);
  }

  /// The bytes of a section from `offset` on, as they follow each other in its files.
  Result<void> read_stored(const ManifestSection& section, std::uint64_t offset,
                           std::span<std::byte> into) {
    auto shard = std::ranges::upper_bound(section.shards, offset, {}, &ManifestShard::offset);
    for (--shard; !into.empty(); ++shard) {
      if (!opened.contains(&*shard)) {
        if (opened.size() == open_max) opened.clear();
        TESON_TRY(auto reader,
                  open(section, static_cast<std::uint32_t>(shard - section.shards.begin())));
        opened.emplace(&*shard, std::move(reader));
      }
      const std::uint64_t within = offset - shard->offset;
      const std::size_t wanted = std::min<std::uint64_t>(into.size(), shard->bytes - within);
      TESON_TRY_VOID(opened.at(&*shard).read(within, into.first(wanted)));
      offset += wanted;
      into = into.subspan(wanted);
    }
    return {};
  }

  Result<void> read_pieces(const ManifestSection& section, std::uint64_t offset,
                           std::span<std::byte> into) {
    if (section.pieces.empty()) return read_stored(section, offset, into);
    std::uint64_t stored = 0;
    for (const Piece& piece : section.pieces) {
      const std::uint64_t end = piece.offset + piece.bytes;
      const std::uint64_t first = std::clamp(offset, piece.offset, end);
      const std::uint64_t last = std::clamp(offset + into.size(), piece.offset, end);
      if (first < last) {
        TESON_TRY_VOID(read_stored(section, stored + first - piece.offset,
                                   into.subspan(first - offset, last - first)));
      }
      stored += piece.bytes;
    }
    return {};
  }

  fs::path folder;
  Manifest manifest;
  std::map<const ManifestShard*, ShardReader> opened;
};

Reader::Reader() : files_(std::make_unique<Files>()) {}
Reader::Reader(Reader&&) noexcept = default;
Reader& Reader::operator=(Reader&&) noexcept = default;
Reader::~Reader() = default;

Result<Reader> Reader::open(const fs::path& folder) {
  Reader reader;
  reader.files_->folder = folder;
  const fs::path path = folder / manifest_file_name;
  TESON_TRY(const std::string text, read_text(path, manifest_bytes_max));
  auto manifest = decode_manifest(text);
  if (!manifest) return fail(manifest.error().in(fmt::format("'{}'", path.string())));
  reader.files_->manifest = std::move(*manifest);
  return reader;
}

const fs::path& Reader::path() const {
  return files_->folder;
}
const Meta& Reader::meta() const {
  return files_->manifest.meta;
}

std::int64_t Reader::audited_step() const {
  const auto step = static_cast<std::int64_t>(meta().step);
  const auto found = meta().counters.find(audited_step_counter);
  if (found == meta().counters.end() || is_present(path() / audited_file_name) == true) return step;
  return std::clamp<std::int64_t>(found->second, 0, step);
}

std::optional<double> Reader::validation_loss() const {
  const auto loss = parse_number<double>(read_text(path() / loss_file_name, 64).value_or(""));
  return loss && std::isnan(*loss) ? INFINITY : loss;
}

Result<void> record_validation_loss(const fs::path& checkpoint, double loss) {
  return write_text(checkpoint / loss_file_name, fmt::format("{}", loss));
}

std::vector<std::string> Reader::section_names() const {
  std::vector<std::string> names;
  for (const auto& section : files_->manifest.sections)
    names.push_back(section.name);
  return names;
}

std::optional<std::uint64_t> Reader::section_bytes(std::string_view name) const {
  const auto* section = files_->manifest.find(name);
  return section == nullptr ? std::optional<std::uint64_t>() : section->bytes;
}

Result<void> Reader::verify(const std::stop_token& stop, Verify what) const {
  TESON_TRY_VOID(check_sizes(path(), files_->manifest));
  for (const auto& section : files_->manifest.sections) {
    if (what == Verify::sizes || (what == Verify::weights && section.name != "weights")) continue;
    for (std::uint32_t index = 0; index < section.shards.size(); ++index) {
      TESON_TRY(const ShardReader shard, files_->open(section, index));
      TESON_TRY_VOID(shard.verify(stop));
    }
  }
  return {};
}

Result<void> Reader::read(std::string_view name, std::uint64_t offset,
                          std::span<std::byte> into) const {
  const auto* section = files_->manifest.find(name);
  if (section == nullptr) {
    return fail(ErrorKind::invalid, "'{}' has no section '{}', only {}", path().string(), name,
                fmt::join(section_names(), ", "));
  }
  if (offset > section->bytes || into.size() > section->bytes - offset) {
    return fail(ErrorKind::invalid, "'{}': section '{}' has {} bytes, {}+{} were asked for",
                path().string(), name, section->bytes, offset, into.size());
  }
  return read_unblocked(section->blocked, offset, into,
                        [&](std::uint64_t first, std::span<std::byte> part) {
                          return files_->read_pieces(*section, first, part);
                        })
      .map_error([this](Error error) {
        return on_damage_ && error.kind == ErrorKind::invalid ? on_damage_(error)
                                                              : std::move(error);
      });
}

Result<void> Reader::read_floats(std::string_view section, std::span<float> into) const {
  if (const auto bytes = section_bytes(section); bytes && *bytes != into.size_bytes()) {
    return fail(ErrorKind::invalid,
                "'{}': section '{}' has {} bytes, expected {} ({} numbers): it belongs "
                "to another model",
                path().string(), section, *bytes, into.size_bytes(), into.size());
  }
  return read(section, 0, std::as_writable_bytes(into));
}

Result<std::vector<float>> Reader::read_floats(std::string_view section) const {
  const std::uint64_t bytes = section_bytes(section).value_or(0);
  if (bytes % sizeof(float) != 0) {
    return fail(ErrorKind::invalid, "'{}': section '{}' has {} bytes, which are no fp32 numbers",
                path().string(), section, bytes);
  }
  std::vector<float> values(bytes / sizeof(float));
  TESON_TRY_VOID(read_floats(section, values));
  return values;
}

}  // namespace teson::checkpoint

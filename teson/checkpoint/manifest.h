#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/checkpoint/blocked_matrix.h"
#include "teson/checkpoint/meta.h"
#include "teson/checkpoint/shard_file.h"

namespace teson::checkpoint {

inline constexpr std::string_view manifest_file_name = "manifest.json";
inline constexpr std::size_t manifest_bytes_max = 256U << 20;
inline constexpr std::size_t sections_max = 64;
inline constexpr std::size_t parameters_max = 1U << 20;
inline constexpr std::size_t pieces_per_section_max = 1U << 20;

/// One file of a section, as the manifest names it.
struct ManifestShard {
  std::uint64_t offset = 0;
  std::uint64_t bytes = 0;
  std::uint64_t checksum = 0;
  bool operator==(const ManifestShard&) const = default;
};

struct ManifestSection {
  std::string name;
  std::uint64_t bytes = 0;
  std::vector<ManifestShard> shards;
  /// Which pieces of the array follow each other in the files. None: these are as the array is.
  std::vector<Piece> pieces = {};
  std::vector<BlockedMatrix> blocked = {};  ///< see Section
  bool operator==(const ManifestSection&) const = default;
};

/// What a checkpoint folder holds; written last, so that a folder with one was complete when it was
/// written.
struct Manifest {
  Meta meta;
  std::uint32_t block_bytes = 0;
  std::vector<ManifestSection> sections;
  bool operator==(const Manifest&) const = default;

  const ManifestSection* find(std::string_view section) const;
};

/// Cuts a section into files of at most `shard_bytes`; checksums are still 0. `parts`: the bytes of
/// each process that writes it, in order; no file holds bytes of two of them.
ManifestSection plan_section(std::string_view name, const std::vector<std::uint64_t>& parts,
                             std::uint64_t shard_bytes);
/// The header that file `index` of a section must have.
ShardHeader expected_header(const Manifest& manifest, const ManifestSection& section,
                            std::uint32_t index);

/// `invalid` unless all files of the manifest are in `folder`, with their sizes. Opens none of them
/// unless it is at fault.
Result<void> check_sizes(const std::filesystem::path& folder, const Manifest& manifest);

/// Bounds and agreement of the parts: files and pieces tile their section, parameters lie inside
/// the largest section, names are unique.
Result<void> validate(const Manifest& manifest);

/// `{"checkpoint":{…},"checksum":"…"}` and a line feed; the checksum is XXH3-64 over the bytes of
/// the inner object.
Result<std::string> encode_manifest(const Manifest& manifest);
/// Survives any bytes. Checks the checksum first, then every field; the error names the field.
Result<Manifest> decode_manifest(std::string_view text);
/// The inner object alone, without its checksum.
Result<Manifest> decode_manifest_body(std::string_view json);

}  // namespace teson::checkpoint

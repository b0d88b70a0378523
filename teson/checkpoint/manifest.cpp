#include "teson/checkpoint/manifest.h"

#include <algorithm>
#include <limits>
#include <set>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/hash.h"
#include "teson/base/json.h"

namespace teson::checkpoint {
namespace {

using Json = nlohmann::json;
using OrderedJson = nlohmann::ordered_json;

// Who knows the first one alone would take sections in pieces for arrays in their order.
constexpr std::uint32_t format_version = 1, format_with_pieces = 2, format_with_blocks = 3;
constexpr std::string_view prefix = R"({"checkpoint":)";
constexpr std::string_view middle = R"(,"checksum":")";
constexpr std::string_view suffix = "\"}\n";
constexpr std::size_t hex_digits = 16;

Failure bad(std::string what) {
  return fail(ErrorKind::invalid, "manifest: " + std::move(what));
}

std::string hex(std::uint64_t value) {
  return fmt::format("{:016x}", value);
}

OrderedJson encode_meta(const Meta& meta) {
  OrderedJson parameters = OrderedJson::array();
  for (const auto& parameter : meta.parameters) {
    parameters.push_back({{"name", parameter.name},
                          {"offset", parameter.offset},
                          {"elements", parameter.elements},
                          {"shape", parameter.shape}});
  }
  OrderedJson counters = OrderedJson::object();
  for (const auto& [name, value] : meta.counters)
    counters[name] = value;
  return {{"incarnation", meta.incarnation},
          {"epoch", meta.epoch},
          {"step", meta.step},
          {"chain_hash", meta.chain_hash},
          {"plan_hash", meta.plan_hash},
          {"tokenizer_hash", meta.tokenizer_hash},
          {"corpus_hash", meta.corpus_hash},
          {"seed", meta.seed},
          {"counters", std::move(counters)},
          {"config", meta.config_text},
          {"parameters", std::move(parameters)}};
}

std::vector<std::int64_t> decode_shape(JsonFields& fields) {
  std::vector<std::int64_t> shape;
  for (const Json& extent : fields.list("shape", 16)) {
    if (!extent.is_number_unsigned()) fields.wrong("shape", "whole numbers from 0");
    shape.push_back(extent.is_number_unsigned() ? extent.get<std::int64_t>() : 0);
  }
  return shape;
}

Meta decode_meta(const Json& json, JsonFields& manifest) {
  JsonFields fields(json, manifest, "meta.");
  Meta meta{.incarnation = fields.whole<std::uint64_t>("incarnation"),
            .epoch = fields.whole<std::uint64_t>("epoch"),
            .step = fields.whole<std::uint64_t>("step"),
            .chain_hash = fields.text("chain_hash"),
            .config_text = fields.text("config"),
            .plan_hash = fields.text("plan_hash"),
            .tokenizer_hash = fields.text("tokenizer_hash"),
            .corpus_hash = fields.optional_text("corpus_hash"),
            .seed = fields.whole<std::uint64_t>("seed"),
            .counters = {},
            .parameters = {}};
  for (const auto& [name, value] : fields.object("counters").items()) {
    if (!value.is_number_integer()) fields.wrong("counters", "whole numbers");
    meta.counters[name] = value.is_number_integer() ? value.get<std::int64_t>() : 0;
  }
  std::size_t index = 0;
  for (const Json& item : fields.list("parameters", parameters_max)) {
    JsonFields entry(item, fields, fmt::format("meta.parameters[{}].", index++));
    meta.parameters.push_back({.name = entry.text("name"),
                               .offset = entry.whole<std::uint64_t>("offset"),
                               .elements = entry.whole<std::uint64_t>("elements"),
                               .shape = decode_shape(entry)});
  }
  return meta;
}

std::vector<BlockedMatrix> decode_blocked(JsonFields& section, std::size_t index) {
  std::vector<BlockedMatrix> matrices;
  for (const Json& item : section.list("blocked", parameters_max)) {
    JsonFields fields(item, section,
                      fmt::format("sections[{}].blocked[{}].", index, matrices.size()));
    matrices.push_back({fields.whole<std::uint64_t>("offset"), fields.whole<std::uint64_t>("rows"),
                        fields.whole<std::uint64_t>("blocks"),
                        fields.whole<std::uint64_t>("bytes")});
  }
  return matrices;
}

std::uint32_t format_of(const Manifest& manifest) {
  std::uint32_t format = format_version;
  for (const ManifestSection& section : manifest.sections) {
    if (!section.blocked.empty()) return format_with_blocks;
    if (!section.pieces.empty()) format = format_with_pieces;
  }
  return format;
}

ManifestSection decode_section(const Json& json, std::size_t index, JsonFields& manifest) {
  JsonFields fields(json, manifest, fmt::format("sections[{}].", index));
  ManifestSection section{
      .name = fields.text("name"), .bytes = fields.whole<std::uint64_t>("bytes"), .shards = {}};
  std::uint32_t number = 0;
  for (const Json& item : fields.list("files", shards_per_section_max)) {
    JsonFields file(item, fields, fmt::format("sections[{}].files[{}].", index, number));
    // The name is there for people; it is no path of its own, so that no manifest can point outside
    // its folder.
    if (file.text("name") != shard_file_name(section.name, number)) {
      file.wrong("name", shard_file_name(section.name, number));
    }
    section.shards.push_back({.offset = file.whole<std::uint64_t>("offset"),
                              .bytes = file.whole<std::uint64_t>("bytes"),
                              .checksum = file.hash("checksum")});
    ++number;
  }
  if (fields.is_set("blocked")) section.blocked = decode_blocked(fields, index);
  if (!fields.is_set("pieces")) return section;
  for (const Json& item : fields.list("pieces", pieces_per_section_max)) {
    JsonFields piece(item, fields,
                     fmt::format("sections[{}].pieces[{}].", index, section.pieces.size()));
    section.pieces.push_back(
        {piece.whole<std::uint64_t>("offset"), piece.whole<std::uint64_t>("bytes")});
  }
  return section;
}

/// `parts`, in order, are all of the section; `what` they are.
template <typename Part>
Result<void> validate_tiles(const ManifestSection& section, const std::vector<Part>& parts,
                            std::string_view what) {
  std::uint64_t at = 0;
  for (const Part& part : parts) {
    if (part.offset != at || part.bytes == 0 || part.bytes > section.bytes - at) {
      return bad(
          fmt::format("section '{}': a {} holds bytes {}+{}, expected the next from {} of {}",
                      section.name, what, part.offset, part.bytes, at, section.bytes));
    }
    at += part.bytes;
  }
  if (at == section.bytes) return {};
  return bad(fmt::format("section '{}': its {}s hold {} of {} bytes", section.name, what, at,
                         section.bytes));
}

Result<void> validate_section(const ManifestSection& section) {
  if (!is_section_name(section.name)) {
    return bad(fmt::format("section name '{}': expected 1 to {} of a-z 0-9 _ - .", section.name,
                           section_name_bytes_max));
  }
  if (section.bytes > section_bytes_max) {
    return bad(fmt::format("section '{}' has {} bytes, the limit is {}", section.name,
                           section.bytes, section_bytes_max));
  }
  if (section.shards.size() > shards_per_section_max) {
    return bad(fmt::format("section '{}' has {} files, the limit is {}: raise the size of a shard",
                           section.name, section.shards.size(), shards_per_section_max));
  }
  TESON_TRY_VOID(validate_tiles(section, section.shards, "file"));
  if (!lie_within(section.blocked, section.bytes))
    return bad(
        fmt::format("section '{}': its blocked matrices overlap or exceed it", section.name));
  if (section.pieces.empty()) return {};
  if (section.pieces.size() > pieces_per_section_max) {
    return bad(
        fmt::format("section '{}' has {} pieces, the limit is {}: name larger modules in "
                    "cluster.buckets, or take fewer cluster.shards",
                    section.name, section.pieces.size(), pieces_per_section_max));
  }
  std::vector<Piece> pieces = section.pieces;
  std::ranges::sort(pieces, {}, &Piece::offset);
  return validate_tiles(section, pieces, "piece");
}

Result<void> validate_parameter(const ParameterEntry& parameter, std::uint64_t elements_max) {
  const std::uint64_t limit = std::numeric_limits<std::int64_t>::max();
  std::uint64_t product = 1;
  bool fits = true;
  for (const auto extent : parameter.shape) {
    const auto size = static_cast<std::uint64_t>(extent);
    fits = fits && extent >= 0 && (size == 0 || product <= limit / size);
    product = fits ? product * size : 0;
  }
  if (!fits || product != parameter.elements) {
    return bad(fmt::format("parameter '{}': its shape does not give {} elements", parameter.name,
                           parameter.elements));
  }
  if (parameter.offset > elements_max || parameter.elements > elements_max - parameter.offset) {
    return bad(
        fmt::format("parameter '{}': elements {}+{} lie beyond the {} of the largest section",
                    parameter.name, parameter.offset, parameter.elements, elements_max));
  }
  return {};
}

}  // namespace

const ManifestSection* Manifest::find(std::string_view section) const {
  const auto at = std::find_if(sections.begin(), sections.end(),
                               [&](const ManifestSection& each) { return each.name == section; });
  return at == sections.end() ? nullptr : &*at;
}

ManifestSection plan_section(std::string_view name, const std::vector<std::uint64_t>& parts,
                             std::uint64_t shard_bytes) {
  ManifestSection section{.name = std::string(name), .bytes = 0, .shards = {}};
  for (std::uint64_t left : parts) {
    while (left > 0) {
      const std::uint64_t bytes = std::min(shard_bytes, left);
      section.shards.push_back({.offset = section.bytes, .bytes = bytes, .checksum = 0});
      section.bytes += bytes;
      left -= bytes;
    }
  }
  return section;
}

ShardHeader expected_header(const Manifest& manifest, const ManifestSection& section,
                            std::uint32_t index) {
  const auto& shard = section.shards.at(index);
  return {.section = section.name,
          .section_bytes = section.bytes,
          .offset = shard.offset,
          .payload_bytes = shard.bytes,
          .index = index,
          .count = static_cast<std::uint32_t>(section.shards.size()),
          .block_bytes = manifest.block_bytes};
}

Result<void> check_sizes(const std::filesystem::path& folder, const Manifest& manifest) {
  TESON_TRY(auto sizes, list_folder(folder));
  for (const ManifestSection& section : manifest.sections) {
    for (std::uint32_t index = 0; index < section.shards.size(); ++index) {
      const std::string name = shard_file_name(section.name, index);
      const ShardHeader header = expected_header(manifest, section, index);
      if (sizes[name] == shard_file_bytes(header)) continue;
      // That tells the cause, and a network file system may have listed an old size.
      TESON_TRY_VOID(ShardReader::open(folder / name, header, section.shards[index].checksum));
    }
  }
  return {};
}

Result<void> validate(const Manifest& manifest) {
  if (manifest.block_bytes == 0 || manifest.block_bytes > block_bytes_max) {
    return bad(
        fmt::format("block_bytes {}: expected 1 to {}", manifest.block_bytes, block_bytes_max));
  }
  if (manifest.sections.size() > sections_max) {
    return bad(fmt::format("{} sections, the limit is {}", manifest.sections.size(), sections_max));
  }
  std::uint64_t bytes_largest = 0;
  std::set<std::string_view> names;
  for (const auto& section : manifest.sections) {
    TESON_TRY_VOID(validate_section(section));
    if (!names.insert(section.name).second)
      return bad(fmt::format("section '{}' is there twice", section.name));
    bytes_largest = std::max(bytes_largest, section.bytes);
  }
  if (manifest.meta.parameters.size() > parameters_max) {
    return bad(fmt::format("{} parameters, the limit is {}", manifest.meta.parameters.size(),
                           parameters_max));
  }
  std::set<std::string_view> parameters;
  for (const auto& parameter : manifest.meta.parameters) {
    TESON_TRY_VOID(validate_parameter(parameter, bytes_largest / sizeof(float)));
    if (!parameters.insert(parameter.name).second) {
      return bad(fmt::format("parameter '{}' is there twice", parameter.name));
    }
  }
  return {};
}

Result<std::string> encode_manifest(const Manifest& manifest) {
  TESON_TRY_VOID(validate(manifest));
  OrderedJson sections = OrderedJson::array();
  for (const auto& section : manifest.sections) {
    OrderedJson files = OrderedJson::array();
    for (std::uint32_t index = 0; index < section.shards.size(); ++index) {
      const auto& shard = section.shards[index];
      files.push_back({{"name", shard_file_name(section.name, index)},
                       {"offset", shard.offset},
                       {"bytes", shard.bytes},
                       {"checksum", hex(shard.checksum)}});
    }
    sections.push_back(
        {{"name", section.name}, {"bytes", section.bytes}, {"files", std::move(files)}});
    for (const Piece& piece : section.pieces)
      sections.back()["pieces"].push_back({{"offset", piece.offset}, {"bytes", piece.bytes}});
    for (const auto& [offset, rows, blocks, bytes] : section.blocked) {
      sections.back()["blocked"].push_back(
          {{"offset", offset}, {"rows", rows}, {"blocks", blocks}, {"bytes", bytes}});
    }
  }
  const OrderedJson body = {{"format", format_of(manifest)},
                            {"block_bytes", manifest.block_bytes},
                            {"meta", encode_meta(manifest.meta)},
                            {"sections", std::move(sections)}};
  std::string text;
  try {
    text = body.dump();
  } catch (const nlohmann::json::exception& error) {
    return bad(fmt::format("a text of the state is not UTF-8 ({})", error.what()));
  }
  std::string whole = fmt::format("{}{}{}{}{}", prefix, text, middle, hex(hash64(text)), suffix);
  if (whole.size() > manifest_bytes_max) {
    return bad(fmt::format("{} bytes, the limit is {}: shorten the texts of the state",
                           whole.size(), manifest_bytes_max));
  }
  return whole;
}

Result<Manifest> decode_manifest(std::string_view text) {
  const std::size_t tail = middle.size() + hex_digits + suffix.size();
  if (text.size() < prefix.size() + tail || !text.starts_with(prefix) || !text.ends_with(suffix)) {
    return bad(fmt::format(
        "{} bytes that do not begin or end as a manifest does: it was cut short or is another file",
        text.size()));
  }
  const std::string_view body = text.substr(prefix.size(), text.size() - prefix.size() - tail);
  const std::string_view end = text.substr(prefix.size() + body.size());
  const auto checksum = parse_hash(end.substr(middle.size(), hex_digits));
  if (!end.starts_with(middle) || checksum != hash64(body)) {
    return bad("its checksum does not match its contents");
  }
  return decode_manifest_body(body);
}

Result<Manifest> decode_manifest_body(std::string_view json) {
  const Json body = Json::parse(json, nullptr, false);
  if (body.is_discarded()) return bad("not JSON");
  JsonFields fields(body);
  const auto format = fields.whole<std::uint32_t>("format");
  if (fields.check() && (format < format_version || format > format_with_blocks))
    return bad(fmt::format("format {}, this program reads {} to {}", format, format_version,
                           format_with_blocks));
  Manifest manifest;
  manifest.block_bytes = fields.whole<std::uint32_t>("block_bytes");
  manifest.meta = decode_meta(fields.object("meta"), fields);
  std::size_t index = 0;
  for (const Json& item : fields.list("sections", sections_max)) {
    manifest.sections.push_back(decode_section(item, index++, fields));
  }
  if (const auto read = fields.check(); !read) return bad(read.error().message);
  TESON_TRY_VOID(validate(manifest));
  return manifest;
}

}  // namespace teson::checkpoint

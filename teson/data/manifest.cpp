#include <cmath>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/hash.h"
#include "teson/base/utf8.h"
#include "teson/data/prepare.h"

namespace teson::data {
namespace {

using Json = nlohmann::ordered_json;

constexpr std::string_view format_name = "teson-corpus";

bool is_hex(const std::string& text, std::size_t digits) {
  return text.size() == digits && text.find_first_not_of("0123456789abcdef") == std::string::npos;
}

/// JSON holds UTF-8 only, a path any bytes: what is not UTF-8, and "%", becomes %XX.
std::string escape_path(std::string_view path) {
  std::string text;
  while (!path.empty()) {
    const std::string_view valid = path.substr(0, valid_utf8_prefix(path));
    for (const char byte : valid)
      text += byte == '%' ? std::string("%25") : std::string(1, byte);
    path.remove_prefix(valid.size());
    if (path.empty()) break;
    text += fmt::format("%{:02X}", static_cast<unsigned char>(path[0]));
    path.remove_prefix(1);
  }
  return text;
}

std::string unescape_path(const std::string& text) {
  std::string path;
  for (std::size_t i = 0; i < text.size(); ++i) {
    if (text[i] == '%' && i + 2 < text.size()) {
      path += static_cast<char>(std::strtoul(text.substr(i + 1, 2).c_str(), nullptr, 16));
      i += 2;
    } else {
      path += text[i];
    }
  }
  return path;
}

/// Visitors for the lists of fields below, which serve both directions.
auto writing_to(Json& json) {
  return [&json](const char* name, const auto& member) { json[name] = member; };
}

auto reading_from(const Json& json) {
  return [&json](const char* name, auto& member) { json.at(name).get_to(member); };
}

void for_count_fields(auto& counts, auto visit) {
  visit("documents", counts.documents);
  visit("bytes", counts.bytes);
  visit("empty", counts.empty);
  visit("duplicates", counts.duplicates);
  visit("cut", counts.cut);
  visit("source_bytes", counts.source_bytes);
}

void for_note_fields(auto& note, auto visit) {
  visit("text", note.text);
  visit("place", note.place);
  visit("count", note.count);
  visit("warning", note.warning);
}

void for_version_2_fields(auto& manifest, auto visit) {
  visit("end_of_text", manifest.end_of_text);
  visit("chat_settings", manifest.chat_settings);
  visit("date", manifest.date);
  visit("chat_template", manifest.findings.chat_template);
  visit("stop_tokens", manifest.findings.stop_tokens);
}

Json write_split(const CorpusManifest::SplitEntry& split) {
  Json shards = Json::array();
  for (const ShardEntry& shard : split.shards) {
    shards.push_back(Json{{"file", shard.file},
                          {"tokens", shard.tokens},
                          {"bytes", shard.bytes},
                          {"checksum", fmt::format("{:016x}", shard.checksum)}});
  }
  Json json{{"documents", split.documents},
            {"bytes", split.bytes},
            {"tokens", split.tokens},
            {"shards", shards}};
  if (split.index.conversations > 0) {
    json["conversations"] = split.index.conversations;
    json["index_checksum"] = fmt::format("{:016x}", split.index.checksum);
  }
  return json;
}

void write_version_2(const CorpusManifest& manifest, Json& json) {
  for_version_2_fields(manifest, writing_to(json));
  json["notes"] = Json::array();
  for (const Findings::Note& note : manifest.findings.notes)
    for_note_fields(note, writing_to(json["notes"].emplace_back()));
}

void read_version_2(const Json& json, CorpusManifest& manifest) {
  for_version_2_fields(manifest, reading_from(json));
  for (const Json& note : json.at("notes"))
    for_note_fields(manifest.findings.notes.emplace_back(), reading_from(note));
}

Json write(const CorpusManifest& manifest) {
  Json sources = Json::array();
  for (const auto& entry : manifest.sources) {
    sources.push_back(Json{{"path", escape_path(entry.source.path)},
                           {"bytes", entry.source.bytes},
                           {"modified_ns", entry.source.modified_ns},
                           {"part", entry.source.part},
                           {"sha256", entry.sha256}});
  }
  Json counts;
  for_count_fields(manifest.counts, writing_to(counts));
  Json json{{"format", format_name},
            {"version", manifest.version},
            {"settings", manifest.settings},
            {"tokenizer", manifest.tokenizer},
            {"vocabulary", manifest.vocabulary},
            {"train_entropy", manifest.train_entropy},
            {"train", write_split(manifest.train)},
            {"train_parts", manifest.train_parts},
            {"validation", write_split(manifest.validation)},
            {"counts", counts},
            {"sources", sources}};
  if (!manifest.validation_parts.empty()) json["validation_parts"] = manifest.validation_parts;
  if (manifest.version > 1) write_version_2(manifest, json);
  return json;
}

CorpusManifest::SplitEntry read_split(const Json& json) {
  CorpusManifest::SplitEntry split;
  json.at("documents").get_to(split.documents);
  json.at("bytes").get_to(split.bytes);
  json.at("tokens").get_to(split.tokens);
  for (const Json& shard : json.at("shards")) {
    split.shards.push_back(
        {.file = shard.at("file").get<std::string>(),
         .tokens = shard.at("tokens").get<std::uint64_t>(),
         .bytes = shard.at("bytes").get<std::uint64_t>(),
         .checksum = std::stoull(shard.at("checksum").get<std::string>(), nullptr, 16)});
  }
  split.index.conversations = json.value("conversations", std::uint64_t{0});
  if (split.index.conversations > 0)
    split.index.checksum = std::stoull(json.at("index_checksum").get<std::string>(), nullptr, 16);
  return split;
}

/// Throws what the JSON library throws; the caller then compares with what would be written.
CorpusManifest read(const Json& json) {
  CorpusManifest manifest;
  json.at("version").get_to(manifest.version);
  if (manifest.version > 1) read_version_2(json, manifest);
  json.at("settings").get_to(manifest.settings);
  json.at("tokenizer").get_to(manifest.tokenizer);
  json.at("vocabulary").get_to(manifest.vocabulary);
  json.at("train_entropy").get_to(manifest.train_entropy);
  manifest.train = read_split(json.at("train"));
  // The first manifests knew of one source alone.
  manifest.train_parts = json.value("train_parts", std::vector{manifest.train.tokens});
  manifest.validation = read_split(json.at("validation"));
  manifest.validation_parts = json.value("validation_parts", std::vector<std::uint64_t>());
  for_count_fields(manifest.counts, reading_from(json.at("counts")));
  for (const Json& source : json.at("sources")) {
    manifest.sources.push_back(
        {.source = {.path = unescape_path(source.at("path").get<std::string>()),
                    .bytes = source.at("bytes").get<std::uint64_t>(),
                    .modified_ns = source.at("modified_ns").get<std::int64_t>(),
                    .part = source.value("part", std::uint32_t{0})},
         .sha256 = source.at("sha256").get<std::string>()});
  }
  return manifest;
}

std::string with_checksum(Json json) {
  json.erase("checksum");
  Sha256 digest;
  digest.update(json.dump());
  json["checksum"] = digest.finish();
  return json.dump(1) + "\n";
}

/// What the numbers of a manifest owe each other; a name with a "/" would lead out of the folder.
bool is_sound(const CorpusManifest& manifest) {
  if (!is_hex(manifest.settings, 64) || !is_hex(manifest.tokenizer, 64)) return false;
  if (!std::isfinite(manifest.train_entropy) || manifest.vocabulary > vocabulary_max) return false;
  for (const auto* split : {&manifest.train, &manifest.validation}) {
    std::uint64_t tokens = 0;
    for (const ShardEntry& shard : split->shards) {
      if (shard.file.empty() || contains(shard.file, '/') || shard.tokens == 0) return false;
      if (__builtin_add_overflow(tokens, shard.tokens, &tokens)) return false;
    }
    if (tokens != split->tokens) return false;
  }
  std::uint64_t left = manifest.validation.tokens;
  for (const std::uint64_t tokens : manifest.validation_parts) {
    if (__builtin_sub_overflow(left, tokens, &left)) return false;
  }
  return true;
}

}  // namespace

std::string encode_manifest(const CorpusManifest& manifest) {
  return with_checksum(write(manifest));
}

Result<CorpusManifest> decode_manifest(std::string_view text, std::string_view name) {
  const auto refuse = [&](std::string_view what) {
    return fail(ErrorKind::invalid,
                fmt::format("corpus manifest '{}': {}; restore it or prepare the corpus again",
                            name, what));
  };
  try {
    const Json json = Json::parse(text);
    if (!json.is_object() || json.value("format", Json()) != Json(format_name))
      return refuse("not the manifest of a corpus");
    if (const Json version = json.value("version", Json());
        !version.is_number_integer() || version < 1 || version > newest_data_version) {
      return refuse(fmt::format("expected version 1 to {}, found {}", newest_data_version,
                                shorten(version.dump())));
    }
    CorpusManifest manifest = read(json);
    // There is one way to write a manifest: this refuses every other, the wrong checksum and the
    // changed digit included.
    if (!is_sound(manifest) || with_checksum(json) != text)
      return refuse("it was changed or damaged");
    return manifest;
  } catch (const std::exception& exception) {
    return refuse(fmt::format("it is damaged: {}", shorten(exception.what())));
  }
}

}  // namespace teson::data

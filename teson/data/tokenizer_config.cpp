#include "teson/data/tokenizer_config.h"

#include <algorithm>
#include <array>
#include <cstdlib>
#include <ctime>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/utf8.h"
#include "teson/data/byte_text.h"
#include "teson/data/chatml.h"
#include "teson/data/json_depth.h"
#include "teson/data/listed_tokens.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

using Json = nlohmann::json;

constexpr std::size_t config_bytes_max = 16 << 20;
constexpr std::array id_fields = {"bos_token_id", "eos_token_id", "pad_token_id"};

// Null if there is no such member.
const Json& member(const Json& object, const char* name) {
  static const Json none;
  const auto found = object.find(name);
  return found == object.end() ? none : *found;
}

Json object_at(const Json& object, const char* name) {
  return member(object, name).is_object() ? member(object, name) : Json::object();
}

// A token is named by a string, or by an object with the string as its content.
std::string name_of(const Json& token) {
  const Json& name = token.is_object() ? member(token, "content") : token;
  return name.is_string() ? name.get<std::string>() : "";
}

std::string eos_name(const Json& all) {
  return name_of(member(member(all, "tokenizer"), "eos_token"));
}

void add_once(std::vector<TokenId>& ids, TokenId id) {
  if (!contains(ids, id)) ids.push_back(id);
}

// `value` is an id or a list of them.
void add_ids(std::vector<TokenId>& ids, const Json& value, const Tokenizer& tokenizer) {
  for (const Json& id : value) {
    if (id.is_number_unsigned() && id.get<std::uint64_t>() < tokenizer.vocabulary_size())
      add_once(ids, id.get<TokenId>());
  }
}

// Replaces eos_token_id by its ids, or else `defaults`, followed by those that were learned.
void extend_eos(Json& settings, const std::vector<TokenId>& defaults, const Json& learned,
                const Tokenizer& tokenizer) {
  std::vector<TokenId> ids;
  add_ids(ids, member(settings, "eos_token_id"), tokenizer);
  if (ids.empty()) ids = defaults;
  add_ids(ids, learned, tokenizer);
  settings["eos_token_id"] = ids.size() == 1 ? Json(ids.front()) : Json(ids);
}

// By name; a single template is called "default".
Json templates_of(const Json& all) {
  const Json& given = member(member(all, "tokenizer"), "chat_template");
  Json templates = Json::object();
  if (given.is_string() && !name_of(given).empty()) templates["default"] = given;
  if (!given.is_array()) return templates;
  for (const Json& entry : given)
    templates[name_of(member(entry, "name"))] = name_of(member(entry, "template"));
  return templates;
}

Result<Json> parse_object(std::string_view text, std::string_view name) {
  if (text.empty()) return Json::object();
  Json value = is_too_deep(text) ? Json() : Json::parse(text, nullptr, false);
  if (value.is_object()) return value;
  return fail(ErrorKind::invalid,
              "'{}': expected a JSON object of at most {} levels; fix the file or "
              "download it again",
              name, json_depth_max);
}

// Empty for a file that is not there.
Result<std::string> read_optional(const fs::path& path) {
  std::error_code code;
  if (!fs::exists(fs::symlink_status(path, code))) return std::string();
  TESON_TRY(std::string text, read_file(path, config_bytes_max));
  if (!text.empty() && valid_utf8_prefix(text) == text.size()) return text;
  return fail(ErrorKind::invalid, "'{}' is empty or not UTF-8; download it again", path.string());
}

Result<Json> read_object(const fs::path& path) {
  TESON_TRY(const std::string text, read_optional(path));
  return parse_object(text, path.string());
}

// Adds special_tokens_map.json, which is `names`, and the templates that have files of their own.
Result<Json> complete_settings(Json settings, const Json& names, const fs::path& folder) {
  // As in transformers, the older file wins unless the newer one is complete.
  const bool complete = settings.contains("added_tokens_decoder");
  for (const auto& [key, token] : names.items()) {
    if (!name_of(token).empty() && (!complete || !settings.contains(key)))
      settings[key] = name_of(token);
  }
  TESON_TRY(const auto source, read_optional(folder / "chat_template.jinja"));
  TESON_TRY(const auto tools, read_optional(folder / "additional_chat_templates/tool_use.jinja"));
  // Where the processors of older multimodal models have it.
  TESON_TRY(const Json processor, read_object(folder / "chat_template.json"));
  if (member(settings, "chat_template").is_null() && processor.contains("chat_template"))
    settings["chat_template"] = processor["chat_template"];
  if (!source.empty()) settings["chat_template"] = source;
  if (!source.empty() && !tools.empty()) {
    settings["chat_template"] = Json::array(
        {{{"name", "default"}, {"template", source}}, {{"name", "tool_use"}, {"template", tools}}});
  }
  return settings;
}

}  // namespace

TokenizerConfig::TokenizerConfig() : TokenizerConfig(Json::object()) {}

TokenizerConfig::TokenizerConfig(Json all) : all_(std::make_shared<Json>(std::move(all))) {}

Result<TokenizerConfig> TokenizerConfig::load(const fs::path& folder) {
  TESON_TRY(const Json written, read_object(folder / "tokenizer_config.json"));
  TESON_TRY(const Json names, read_object(folder / "special_tokens_map.json"));
  TESON_TRY(const Json numbers, read_object(folder / "added_tokens.json"));
  TESON_TRY(const Json settings, complete_settings(written, names, folder));
  TESON_TRY(const Json generation, read_object(folder / "generation_config.json"));
  Json all = Json::object();
  if (!settings.empty()) all["tokenizer"] = settings;
  if (!generation.empty()) all["generation"] = generation;
  if (const Json listed = listed_tokens(written, names, numbers); !listed.empty())
    all["listed_tokens"] = listed;
  // Beside a bare tokenizer.json, the ids of config.json are often its class's defaults.
  if (all.empty()) return TokenizerConfig();
  TESON_TRY(const Json model, read_object(folder / "config.json"));
  for (const char* field : id_fields) {
    if (model.contains(field)) all["model"][field] = model[field];
  }
  if (!settings.empty()) all["end_of_text"] = templates_of(all).empty() ? eos_name(all) : "";
  return TokenizerConfig(std::move(all));
}

Result<TokenizerConfig> TokenizerConfig::parse(std::string_view json, std::string_view name) {
  TESON_TRY(Json all, parse_object(json, name));
  return TokenizerConfig(std::move(all));
}

std::string TokenizerConfig::json() const {
  return empty() ? "" : all_->dump(1, ' ', false, Json::error_handler_t::replace) + "\n";
}

bool TokenizerConfig::empty() const {
  return all_->empty();
}

bool TokenizerConfig::has_chat_template() const {
  return !templates_of(*all_).empty();
}

Result<Tokenizer> TokenizerConfig::tokenizer(std::string json, std::string_view name) const {
  return Tokenizer::parse(
      std::move(json), name,
      {.preferred = name_of(member(*all_, "end_of_text")), .fallback = eos_name(*all_)},
      all_->contains("listed_tokens") ? &member(*all_, "listed_tokens") : nullptr);
}

TokenizerConfig TokenizerConfig::or_else(const TokenizerConfig& other) const {
  Json all = *other.all_;
  all.erase("listed_tokens");
  all.update(*all_);
  return TokenizerConfig(std::move(all));
}

TokenizerConfig TokenizerConfig::with_chat_template(const std::string& source) const {
  Json all = *all_;
  all["tokenizer"] = object_at(all, "tokenizer");
  all["tokenizer"]["chat_template"] = source;
  if (source.empty()) all["tokenizer"].erase("chat_template");
  return TokenizerConfig(std::move(all));
}

TokenizerConfig TokenizerConfig::after_training(const std::string& added_template,
                                                const std::set<std::string>& stops,
                                                const Tokenizer& tokenizer) const {
  Json all = added_template.empty() ? *all_ : *with_chat_template(added_template).all_;
  // Servers that know only the tokenizer stop at its EOS.
  if (const std::string end(turn_names[1]); !added_template.empty() && stops.contains(end))
    all["tokenizer"]["eos_token"] = end;
  std::vector<TokenId> learned;
  add_ids(learned, member(all, "learned_stops"), tokenizer);
  for (const std::string& name : stops) {
    if (const auto id = tokenizer.special(name)) add_once(learned, *id);
  }
  if (!learned.empty()) all["learned_stops"] = learned;
  return TokenizerConfig(std::move(all));
}

std::vector<TokenId> TokenizerConfig::stop_tokens(const Tokenizer& tokenizer) const {
  std::vector<TokenId> ids;
  for (const char* part : {"generation", "model"})
    add_ids(ids, member(member(*all_, part), "eos_token_id"), tokenizer);
  if (ids.empty()) ids.push_back(tokenizer.end_of_text());
  if (const auto eos = tokenizer.special(eos_name(*all_))) add_once(ids, *eos);
  add_ids(ids, member(*all_, "learned_stops"), tokenizer);
  return ids;
}

Json TokenizerConfig::chat_format(const Tokenizer& tokenizer, const std::string& date) const {
  Json format;
  format["templates"] = templates_of(*all_);
  format["date"] = date;
  const auto begin = tokenizer.begin_of_text();
  format["begin"] = begin ? tokenizer.bytes_of(*begin) : "";
  const Json settings = tokenizer_settings(tokenizer);
  for (const auto& [key, token] : settings.items()) {
    if (key.ends_with("_token") && !name_of(token).empty())
      format["named_tokens"][key] = name_of(token);
  }
  format["stop_tokens"] = Json::array();
  for (const TokenId id : stop_tokens(tokenizer)) {
    if (tokenizer.special(tokenizer.bytes_of(id)))
      format["stop_tokens"].push_back(tokenizer.bytes_of(id));
  }
  for (const SpecialToken& token : tokenizer.special_tokens()) {
    format["special_tokens"].push_back(
        {{"name", token.name}, {"lstrip", token.strips_left}, {"rstrip", token.strips_right}});
  }
  return format;
}

Json TokenizerConfig::tokenizer_settings(const Tokenizer& tokenizer) const {
  Json settings = object_at(*all_, "tokenizer");
  // A family's own class may replace parts of tokenizer.json, and give other tokens than training.
  settings["tokenizer_class"] = "PreTrainedTokenizerFast";
  settings["model_input_names"] = Json::array({"input_ids", "attention_mask"});
  settings.erase("auto_map");
  // transformers would add the tokens that training did not have.
  for (const Json listed = object_at(settings, "added_tokens_decoder");
       const auto& [key, token] : listed.items()) {
    const auto id = static_cast<TokenId>(std::strtoul(key.c_str(), nullptr, 10));
    if (id >= tokenizer.vocabulary_size() ||
        with_spaces(tokenizer.bytes_of(id)) != with_spaces(name_of(token)))
      settings["added_tokens_decoder"].erase(key);
  }
  const auto set_default = [&](const char* key, TokenId id) {
    if (name_of(member(settings, key)).empty()) settings[key] = tokenizer.bytes_of(id);
  };
  if (const auto begin = tokenizer.begin_of_text()) set_default("bos_token", *begin);
  set_default("eos_token", tokenizer.end_of_text());
  set_default("pad_token", tokenizer.end_of_text());
  return settings;
}

Json TokenizerConfig::token_ids(const Tokenizer& tokenizer) const {
  Json ids = object_at(*all_, "model");
  // Without a configuration, the model was trained with only an end-of-text token between texts.
  const auto begin = empty() ? std::nullopt : tokenizer.begin_of_text();
  ids.emplace("bos_token_id", begin.value_or(tokenizer.end_of_text()));
  extend_eos(ids, stop_tokens(tokenizer), member(*all_, "learned_stops"), tokenizer);
  return ids;
}

Json TokenizerConfig::generation_settings(const Tokenizer& tokenizer) const {
  Json settings = token_ids(tokenizer);
  settings.update(object_at(*all_, "generation"));
  settings.erase("_from_model_config");
  extend_eos(settings, stop_tokens(tokenizer), member(*all_, "learned_stops"), tokenizer);
  if (member(settings, "pad_token_id").is_null()) {
    const auto pad = tokenizer.special(name_of(member(member(*all_, "tokenizer"), "pad_token")));
    settings["pad_token_id"] = pad.value_or(tokenizer.end_of_text());
  }
  return settings;
}

std::string today() {
  const std::time_t now = std::time(nullptr);
  std::tm local{};
  ::localtime_r(&now, &local);
  return fmt::format("{:04}-{:02}-{:02}", local.tm_year + 1900, local.tm_mon + 1, local.tm_mday);
}

}  // namespace teson::data

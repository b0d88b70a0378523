#include "teson/data/listed_tokens.h"

#include <algorithm>
#include <cstdlib>
#include <map>
#include <set>
#include <string>

#include <nlohmann/json.hpp>

#include "teson/base/append.h"

namespace teson::data {
namespace {

using Json = nlohmann::json;

// `token` is a name, or an object with some of the fields. Returns null for anything else.
Json with_defaults(const Json& token, bool special) {
  const Json given = token.is_object() ? token : Json{{"content", token}};
  const Json name = given.value("content", Json());
  if (!name.is_string() || name.get_ref<const std::string&>().empty()) return {};
  Json full = {{"content", name}, {"special", special || given.value("special", Json()) == true}};
  for (const char* flag : {"single_word", "lstrip", "rstrip"})
    full[flag] = given.value(flag, Json()) == true;
  full["normalized"] = given.value("normalized", Json(full["special"] == false)) == true;
  return full;
}

// bos_token, eos_token and the like, and then the lists of further special tokens.
Json named_tokens(const Json& settings) {
  Json tokens = Json::array();
  for (const char* key :
       {"bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"})
    tokens.push_back(settings.value(key, Json()));
  for (const auto& [key, token] : settings.items()) {
    if (key.ends_with("_token")) tokens.push_back(token);
  }
  for (const char* key : {"extra_special_tokens", "additional_special_tokens"}) {
    for (const Json& token : settings.value(key, Json()))
      tokens.push_back(token);
  }
  return tokens;
}

}  // namespace

Json listed_tokens(Json settings, const Json& names, const Json& numbers) {
  std::map<long long, Json> by_id;
  const Json decoder = settings.value("added_tokens_decoder", Json());
  if (decoder.is_object()) {
    for (const auto& [id, token] : decoder.items())
      by_id[std::strtoll(id.c_str(), nullptr, 10)] = token;
  } else {
    settings.update(names);
    for (const auto& [name, id] : numbers.items()) {
      if (id.is_number_unsigned()) by_id[id.get<long long>()] = name;
    }
  }
  Json named = Json::array(), listed = Json::array();
  std::set<Json> special;
  for (const Json& token : named_tokens(settings)) {
    const Json full = with_defaults(token, true);
    if (!full.is_null() && special.insert(full["content"]).second) named.push_back(full);
  }
  for (const auto& [id, token] : by_id) {
    Json full = with_defaults(token, special.contains(token));
    if (full.is_null()) continue;
    // Only the flags of added_tokens_decoder overrule those in tokenizer.json.
    if (decoder.is_object()) full["overrules"] = true;
    listed.push_back(full);
  }
  append(listed, named);
  return listed;
}

bool add_listed_tokens(Json& file, const Json& listed) {
  const Json& vocabulary = file.at("model").at("vocab");
  Json& added = file["added_tokens"];
  const Json before = added;
  std::map<Json, std::size_t> places;  // in `added`, by name
  std::size_t next_id = vocabulary.size();
  for (std::size_t place = 0; place < added.size(); ++place) {
    places[added.at(place).at("content")] = place;
    next_id = std::max(next_id, added[place].at("id").get<std::size_t>() + 1);
  }
  const auto id_of = [&](const Json& name) -> Json {
    if (vocabulary.is_object())
      return vocabulary.contains(name) ? vocabulary[name.get<std::string>()] : Json(next_id++);
    const auto found =
        std::ranges::find_if(vocabulary, [&](const Json& piece) { return piece.at(0) == name; });
    return found == vocabulary.end() ? next_id++
                                     : static_cast<std::size_t>(found - vocabulary.begin());
  };
  for (Json token : listed) {
    const bool overrules = token.erase("overrules") > 0;
    const auto [entry, is_new] = places.emplace(token.at("content"), added.size());
    if (is_new) {
      token["id"] = id_of(token["content"]);
      added.push_back(token);
    } else if (Json& known = added[entry->second]; overrules) {
      if (known["special"] == true) token["special"] = true;
      known.update(token);
    }
  }
  return added != before;
}

}  // namespace teson::data

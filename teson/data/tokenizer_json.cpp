#include <array>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/base/append.h"
#include "teson/base/check.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/json.h"
#include "teson/base/utf8.h"
#include "teson/data/bpe.h"
#include "teson/data/bpe_tables.h"
#include "teson/data/byte_text.h"
#include "teson/data/json_depth.h"
#include "teson/data/library_tokenizer.h"
#include "teson/data/listed_tokens.h"
#include "teson/data/normal_form.h"
#include "teson/data/prepared_files.h"
#include "teson/data/pretokenizer.h"

namespace teson::data {
namespace {

using Json = nlohmann::json;

constexpr std::size_t file_bytes_max = 256 << 20;
constexpr std::size_t added_tokens_max = 1 << 16;
constexpr int sequence_depth_max = 8;

/// Of GPT-2; what ByteLevel cuts with unless it is told not to.
constexpr const char* gpt2_pattern =
    R"('s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+)";

/// How families of models call the token after a document: GPT-2 and Qwen, Llama 3, Mistral, Gemma,
/// DeepSeek.
constexpr std::array<std::string_view, 5> ends_of_text = {end_of_text_name, "<|end_of_text|>",
                                                          "</s>", "<eos>", "<｜end▁of▁sentence｜>"};

std::string shown(const Json& value) {
  return shorten(value.dump(-1, ' ', false, Json::error_handler_t::replace), 80);
}

/// Fills the tables from a file; what is wrong is remembered in `fields`. For one use.
class TokenizerReader {
 public:
  TokenizerReader(const Json& file, TokenizerTables& tables) : fields_(file), tables_(tables) {}

  Result<void> read(const EndOfText& end) {
    if (const std::string type = model_type(fields_.object("model")); type != "BPE") {
      tables_.is_bpe = false;
      return fail(ErrorKind::invalid, fmt::format("it is a {} tokenizer", shorten(type, 40)));
    }
    if (fields_.is_set("normalizer")) read_normalizer(fields_.object("normalizer"), 0);
    if (fields_.is_set("pre_tokenizer")) read_pretokenizer(fields_.object("pre_tokenizer"), 0);
    const bool of_characters = tables_.marks_spaces && !byte_level_ && tables_.patterns.empty();
    const bool of_bytes =
        byte_level_ && !tables_.marks_spaces && tables_.own_space == OwnSpace::none;
    if (!of_characters && !of_bytes) {
      fields_.wrong("pre_tokenizer", fmt::format("ByteLevel at the end, or else Metaspace alone or "
                                                 "a normalizer that makes spaces '{}'",
                                                 space_mark));
    }
    TESON_TRY_VOID(fields_.check());
    TESON_TRY_VOID(Pretokenizer::make(tables_.patterns));
    read_model(fields_.object("model"));
    // Where no merge crosses the begin of a word, words may as well be merged one by one.
    if (of_characters && !joins_words_) tables_.patterns.emplace_back(" +[^ ]*");
    TESON_TRY_VOID(fields_.check());
    return read_special_tokens(end);
  }

  /// Whether `read` has failed for something that the library would refuse too.
  bool is_damaged() const { return is_damaged_; }

  /// What follows the vocabulary.
  Result<void> read_special_tokens(const EndOfText& end) {
    if (fields_.is_set("added_tokens")) {
      for (const Json& token : fields_.list("added_tokens", added_tokens_max))
        read_added(token);
    }
    if (fields_.is_set("post_processor")) read_post_processor(fields_.object("post_processor"), 0);
    find_end_of_text(end);
    return fields_.check();
  }

 private:
  void read_normalizer(const Json& normalizer, int depth) {
    JsonFields fields(normalizer, fields_, "normalizer.");
    const std::string type = fields.text("type");
    if (type == "Sequence" && depth < sequence_depth_max) {
      for (const Json& part : fields.list("normalizers"))
        read_normalizer(part, depth + 1);
    } else if (type == "NFC") {
      tables_.compose = true;
    } else if (type == "Prepend") {
      expect_mark(fields, "prepend");
      tables_.own_space = OwnSpace::always;
    } else if (type == "Replace") {
      JsonFields pattern(fields.object("pattern"), fields, "normalizer.pattern.");
      if (pattern.text("String") != " ") pattern.wrong("String", "' '");
      expect_mark(fields, "content");
      tables_.marks_spaces = marks_early_ = true;
    } else {
      fields.wrong("type", fmt::format("NFC, Prepend or Replace, found '{}'", shorten(type)));
    }
  }

  static void expect_mark(JsonFields& fields, const char* name) {
    if (fields.text(name) != space_mark) fields.wrong(name, fmt::format("'{}'", space_mark));
  }

  void read_pretokenizer(const Json& pretokenizer, int depth) {
    JsonFields fields(pretokenizer, fields_, "pre_tokenizer.");
    const std::string type = fields.text("type");
    if (byte_level_) fields.wrong("type", "nothing after ByteLevel");
    if (type == "Sequence" && depth < sequence_depth_max) {
      for (const Json& part : fields.list("pretokenizers"))
        read_pretokenizer(part, depth + 1);
    } else if (type == "Split") {
      read_split(fields);
    } else if (type == "Digits") {
      tables_.patterns.emplace_back(fields.flag("individual_digits") ? R"(\p{N})" : R"(\p{N}+)");
    } else if (type == "ByteLevel") {
      byte_level_ = true;
      if (fields.flag("add_prefix_space")) fields.wrong("add_prefix_space", "false");
      if (!fields.is_set("use_regex") || fields.flag("use_regex"))
        tables_.patterns.emplace_back(gpt2_pattern);
    } else if (type == "Metaspace") {
      read_metaspace(fields);
    } else {
      fields.wrong("type",
                   fmt::format("ByteLevel, Split, Digits or Metaspace, found '{}'", shorten(type)));
    }
  }

  void read_metaspace(JsonFields& fields) {
    tables_.marks_spaces = true;
    expect_mark(fields, "replacement");
    if (!fields.is_set("split") || fields.flag("split")) fields.wrong("split", "false");
    const std::string scheme = fields.text("prepend_scheme");
    if (scheme != "always" && scheme != "first" && scheme != "never")
      fields.wrong("prepend_scheme", "always, first or never");
    if (tables_.own_space != OwnSpace::none || scheme == "never") return;
    tables_.own_space = scheme == "first" ? OwnSpace::at_begin : OwnSpace::unless_there;
  }

  void read_split(JsonFields& fields) {
    const Json& pattern = fields.object("pattern");
    JsonFields inner(pattern, fields, "pre_tokenizer.pattern.");
    const std::string behavior = fields.text("behavior");
    // Gemma splits at spaces, of which its normalizer has left none.
    if (marks_early_ && behavior == "MergedWithPrevious" && inner.optional_text("String") == " ")
      return;
    // This pattern matches all of any text, so keeping only its matches removes nothing.
    const bool keeps_all = behavior == "Removed" && fields.flag("invert") &&
                           inner.optional_text("Regex") == split_pattern;
    if (behavior != "Isolated" && !keeps_all) fields.wrong("behavior", "'Isolated'");
    tables_.patterns.push_back(inner.text("Regex"));
  }

  void read_model(const Json& model) {
    JsonFields fields(model, fields_, "model.");
    if (fields.is_set("dropout") && fields.real("dropout") != 0) fields.wrong("dropout", "null");
    for (const char* affix : {"continuing_subword_prefix", "end_of_word_suffix"}) {
      if (fields.is_set(affix) && !fields.text(affix).empty()) fields.wrong(affix, "none");
    }
    const bool whole = fields.is_set("ignore_merges") && fields.flag("ignore_merges");
    if (tables_.marks_spaces) {
      if (!fields.flag("byte_fallback")) fields.wrong("byte_fallback", "true");
      if (whole) fields.wrong("ignore_merges", "false");
    }
    if (!fields_.check()) return;
    const Json& vocabulary = fields.object("vocab");
    if (vocabulary.size() > vocabulary_max)
      fields.wrong("vocab", fmt::format("at most {} tokens", vocabulary_max));
    if (!fields_.check()) return;
    for (const auto& [text, id] : vocabulary.items())
      read_token(fields, text, id, whole);
    find_bytes(fields);
    if (tables_.marks_spaces) find_characters();
    if (!fields_.check()) return;
    for (const Json& merge : fields.list("merges"))
      read_merge(fields, merge);
    is_damaged_ = !fields_.check();
  }

  void find_bytes(JsonFields& fields) {
    for (std::size_t byte = 0; byte < 256; ++byte) {
      const std::string bytes(1, static_cast<char>(byte));
      const std::string text =
          tables_.marks_spaces ? fmt::format("<0x{:02X}>", byte) : spell_bytes(bytes);
      auto found = by_text_.find(text);
      // An ASCII character with a token of its own needs no fallback, as Gemma's tab.
      if (found == by_text_.end() && tables_.marks_spaces && byte < 0x80)
        found = by_text_.find(bytes);
      // `tokenizers` gives the unknown token for such a byte, or leaves it out if there is none.
      if (found == by_text_.end() && byte_level_ && !fields.flag("fuse_unk") &&
          !fields.flag("byte_fallback")) {
        const auto unknown =
            by_text_.find(fields.is_set("unk_token") ? fields.text("unk_token") : "");
        tables_.of_byte[byte] = unknown == by_text_.end() ? no_token : unknown->second;
        continue;
      }
      if (found == by_text_.end()) {
        return fields.wrong("vocab", fmt::format("a token for each byte, found none for 0x{:02x} "
                                                 "('{}')",
                                                 byte, text));
      }
      tables_.of_byte[byte] = found->second;
      tables_.bytes[found->second] = bytes;
    }
  }

  /// They come before their bytes.
  void find_characters() {
    for (const auto& [text, token] : by_text_) {
      if (text == space_mark) {
        tables_.of_byte[' '] = token;
      } else if (text.size() == 1) {
        if (text != " ") tables_.of_byte[static_cast<unsigned char>(text[0])] = token;
      } else if (first_character(text).bytes == text.size()) {
        tables_.characters.emplace(text, token);
      }
    }
  }

  void read_token(JsonFields& fields, const std::string& text, const Json& id, bool whole) {
    if (!id.is_number_unsigned() || id.get<std::uint64_t>() >= vocabulary_max || text.empty()) {
      return fields.wrong("vocab",
                          fmt::format("a number below {} for each token, found {} for '{}'",
                                      vocabulary_max, shown(id), shorten(text, 40)));
    }
    const auto token = id.get<TokenId>();
    auto bytes = tables_.marks_spaces ? with_spaces(text) : read_spelled(text);
    if (bytes && whole) tables_.whole.emplace(*bytes, token);
    // Special tokens need not be spelled so.
    name_token(fields, "vocab", token, bytes ? std::move(*bytes) : text);
    by_text_.emplace(text, token);
  }

  void name_token(JsonFields& fields, const char* where, TokenId token, std::string bytes) {
    if (token >= tables_.bytes.size()) tables_.bytes.resize(token + std::size_t{1});
    std::string& place = tables_.bytes[token];
    if (!place.empty() && place != bytes) {
      return fields.wrong(where,
                          fmt::format("a number of its own for each token, found {} twice", token));
    }
    place = std::move(bytes);
  }

  /// "a b" or ["a", "b"].
  void read_merge(JsonFields& fields, const Json& merge) {
    const auto rank = static_cast<std::uint32_t>(merges_++);
    std::string left, right;
    if (merge.is_string()) {
      const std::string& text = merge.get_ref<const std::string&>();
      const std::size_t space = text.find(' ');
      left = text.substr(0, space);
      if (space != std::string::npos) right = text.substr(space + 1);
    } else if (merge.is_array() && merge.size() == 2 && merge[0].is_string() &&
               merge[1].is_string()) {
      left = merge[0].get<std::string>();
      right = merge[1].get<std::string>();
    }
    const auto left_token = by_text_.find(left);
    const auto right_token = by_text_.find(right);
    const auto merged = by_text_.find(left + right);
    if (left_token == by_text_.end() || right_token == by_text_.end() || merged == by_text_.end()) {
      return fields.wrong(
          "merges",
          fmt::format("two tokens that make a third, found {} as merge {}", shown(merge), rank));
    }
    tables_.merges.insert_or_assign(pair_key(left_token->second, right_token->second),
                                    TokenizerTables::Merged{rank, merged->second});
    const std::string& bytes = tables_.bytes[merged->second];
    if (bytes.find(' ', bytes.find_first_not_of(' ')) != std::string::npos) joins_words_ = true;
  }

  void read_added(const Json& token) {
    JsonFields fields(token, fields_, "added_tokens[].");
    const auto id = fields.whole<TokenId>("id");
    const std::string name = fields.text("content");
    if (name.empty() || id >= vocabulary_max)
      return fields.wrong("content", fmt::format("a name, and a number below {}", vocabulary_max));
    const bool special = fields.flag("special");
    if (special) {
      tables_.special.emplace(name, id);
      tables_.special_names.add(name, id);
      tables_.special_list.push_back({name, fields.flag("lstrip"), fields.flag("rstrip")});
    }
    if (!tables_.why_library.empty()) {
      if (id >= tables_.bytes.size()) tables_.bytes.resize(id + std::size_t{1});
      tables_.bytes[id] = name;
      return;
    }
    if (!special) {
      for (const char* flag : {"single_word", "lstrip", "rstrip"}) {
        if (fields.flag(flag))
          fields.wrong(flag, fmt::format("false, found true for '{}'", shorten(name)));
      }
      const bool normalized = fields.flag("normalized");
      if (normalized && marks_early_)
        fields.wrong("normalized",
                     fmt::format("false for '{}', which is no special token", shorten(name)));
      std::string composed;
      const bool changed = normalized && tables_.compose && compose_characters(name, composed);
      tables_.added[normalized ? 1 : 0].add(changed ? composed : name, id);
    }
    name_token(fields, "id", id, tables_.marks_spaces ? with_spaces(name) : name);
  }

  void read_post_processor(const Json& processor, int depth) {
    JsonFields fields(processor, fields_, "post_processor.");
    if (fields.is_set("processors") && depth < sequence_depth_max) {
      for (const Json& part : fields.list("processors"))
        read_post_processor(part, depth + 1);
    }
    const auto name_at = [&](const std::string& path) {
      const Json::json_pointer at(path);
      return processor.contains(at) && processor[at].is_string() ? processor[at].get<std::string>()
                                                                 : "";
    };
    appended_ += name_at("/sep/0") + name_at("/single/1/SpecialToken/id") +
                 name_at("/single/2/SpecialToken/id");
    std::string first = name_at("/single/0/SpecialToken/id");
    // Runs on our own BPE have had no BOS from BERT's and RoBERTa's processors.
    if (first.empty() && !tables_.why_library.empty()) first = name_at("/cls/0");
    const auto found = tables_.special.find(first);
    if (found != tables_.special.end()) tables_.begin_of_text = found->second;
  }

  void find_end_of_text(const EndOfText& end) {
    std::vector<std::string_view> names(ends_of_text.begin(), ends_of_text.end());
    names.insert(names.begin(), end.preferred);
    append(names, {end.fallback, appended_, "[EOS]", "[SEP]"});
    for (const std::string_view name : names) {
      if (const auto found = tables_.special.find(name); found != tables_.special.end()) {
        tables_.end_of_text = found->second;
        return;
      }
    }
    fields_.wrong("added_tokens", fmt::format("a special token that ends a document: one of {}, or "
                                              "the eos_token of tokenizer_config.json",
                                              fmt::join(ends_of_text, ", ")));
  }

  JsonFields fields_;
  TokenizerTables& tables_;
  bool byte_level_ = false;
  bool marks_early_ = false;  ///< by the normalizer, which changes the names of added tokens, too
  bool joins_words_ = false;  ///< some merge does
  bool is_damaged_ = false;
  std::string appended_;  ///< the token that the post_processor puts after a text
  std::size_t merges_ = 0;
  TokensByText by_text_;  ///< as the vocabulary spells them
};

Result<void> read_tables(const Json& file, const EndOfText& end, TokenizerTables& tables) {
  TokenizerReader reader(file, tables);
  const auto followed = reader.read(end);
  if (followed || reader.is_damaged()) return followed;
  tables = {.why_library = followed.error().message, .is_bpe = tables.is_bpe};
  TESON_TRY(tables.bytes, read_any_vocabulary(file));
  return TokenizerReader(file, tables).read_special_tokens(end);
}

/// The merges of a file from before Tesón wrote tokenizers as Hugging Face does. Throws for what is
/// no such file.
std::vector<Merge> read_earlier_merges(const Json& file) {
  const auto require = [](bool sound) {
    if (!sound) throw std::runtime_error("its merges are damaged");
  };
  require(file.at("specials") == Json{end_of_text_name});
  TokensByText tokens;
  for (TokenId byte = 0; byte < 256; ++byte)
    tokens.emplace(spell_bytes(std::string(1, static_cast<char>(byte))), byte);
  std::vector<Merge> merges;
  for (const Json& merge : file.at("merges")) {
    auto text = merge.get<std::string>();
    const std::size_t space = text.find(' ');
    require(space != std::string::npos && text.size() <= 2 * token_bytes_max + 1);
    merges.emplace_back(tokens.at(text.substr(0, space)), tokens.at(text.substr(space + 1)));
    text.erase(space, 1);
    require(tokens.size() + 1 < vocabulary_max && tokens.emplace(text, tokens.size()).second);
  }
  return merges;
}

std::string json_text(std::string_view text) {
  return Json(text).dump();
}

/// The added tokens of a file, of these names and from this number on; into its vocabulary, too.
std::string special_json(std::span<const std::string_view> names, std::size_t number,
                         std::string& vocabulary) {
  std::string added;
  for (const std::string_view& name : names) {
    const char* const comma = &name != &names.back() ? "," : "";
    added += fmt::format(
        R"(    {{"id": {}, "content": {}, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false, "special": true}}{}
)",
        number, json_text(name), comma);
    vocabulary += fmt::format("      {}: {}{}\n", json_text(name), number++, comma);
  }
  return added;
}

}  // namespace

Tokenizer Tokenizer::from_merges(std::span<const Merge> merges,
                                 std::span<const std::string_view> more_special) {
  std::vector<std::string> tokens;
  for (int byte = 0; byte < 256; ++byte)
    tokens.push_back(spell_bytes(std::string(1, static_cast<char>(byte))));
  std::string list;
  for (const auto& [left, right] : merges) {
    TESON_CHECK(left < tokens.size() && right < tokens.size(), left, right, tokens.size());
    list += fmt::format("{}\n      {}", list.empty() ? "" : ",",
                        json_text(tokens[left] + " " + tokens[right]));
    tokens.push_back(tokens[left] + tokens[right]);
  }
  std::string vocabulary;
  for (std::size_t token = 0; token < tokens.size(); ++token)
    vocabulary += fmt::format("      {}: {},\n", json_text(tokens[token]), token);
  const std::string end = json_text(end_of_text_name);
  std::vector<std::string_view> special{end_of_text_name};
  append(special, more_special);
  const std::string added = special_json(special, tokens.size(), vocabulary);
  std::string json = fmt::format(
      R"({{
  "version": "1.0",
  "truncation": null,
  "padding": null,
  "added_tokens": [
{5}  ],
  "normalizer": null,
  "pre_tokenizer": {{
    "type": "Sequence",
    "pretokenizers": [
      {{"type": "Split", "pattern": {{"Regex": {2}}}, "behavior": "Isolated", "invert": false}},
      {{"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false}}
    ]
  }},
  "post_processor": {{
    "type": "TemplateProcessing",
    "single": [{{"SpecialToken": {{"id": {1}, "type_id": 0}}}}, {{"Sequence": {{"id": "A", "type_id": 0}}}}],
    "pair": [{{"SpecialToken": {{"id": {1}, "type_id": 0}}}}, {{"Sequence": {{"id": "A", "type_id": 0}}}}, {{"Sequence": {{"id": "B", "type_id": 1}}}}],
    "special_tokens": {{{1}: {{"id": {1}, "ids": [{0}], "tokens": [{1}]}}}}
  }},
  "decoder": {{"type": "ByteLevel", "add_prefix_space": true, "trim_offsets": true, "use_regex": true}},
  "model": {{
    "type": "BPE",
    "dropout": null,
    "unk_token": null,
    "continuing_subword_prefix": null,
    "end_of_word_suffix": null,
    "fuse_unk": false,
    "byte_fallback": false,
    "ignore_merges": false,
    "vocab": {{
{3}    }},
    "merges": [{4}
    ]
  }}
}}
)",
      tokens.size(), end, json_text(split_pattern), vocabulary, list, added);
  auto tokenizer = parse(std::move(json), "learned");
  TESON_CHECK(tokenizer, tokenizer.error().message);
  return std::move(*tokenizer);
}

Result<Tokenizer> Tokenizer::parse(std::string json, std::string_view name, const EndOfText& end,
                                   const Json* listed) {
  const auto refuse = [&](std::string_view what) {
    return fail(ErrorKind::invalid, fmt::format("tokenizer '{}': {}", name, what));
  };
  if (is_too_deep(json))
    return refuse(
        fmt::format("expected a Hugging Face tokenizer.json, found more than {} levels of nesting",
                    json_depth_max));
  Json file;
  try {
    file = Json::parse(json);
    if (file.is_object() && file.contains("fingerprint")) {
      const Tokenizer learned = from_merges(read_earlier_merges(file));
      auto tables = std::make_shared<TokenizerTables>(*learned.tables_);
      // Of the merges: token shards and checkpoints of then name it.
      tables->fingerprint = file["fingerprint"].get<std::string>();
      return Tokenizer(std::move(tables));
    }
    if (listed != nullptr && add_listed_tokens(file, *listed)) json = file.dump(2) + "\n";
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& exception) {
    return refuse(fmt::format("expected a Hugging Face tokenizer.json, found: {}",
                              shorten(exception.what())));
  }
  auto tables = std::make_shared<TokenizerTables>();
  if (const auto read = read_tables(file, end, *tables); !read) return refuse(read.error().message);
  Sha256 digest;
  digest.update(json);
  tables->fingerprint = digest.finish();
  tables->json = std::move(json);
  return Tokenizer(std::move(tables));
}

Result<Tokenizer> Tokenizer::load(const std::filesystem::path& path, const EndOfText& end) {
  std::error_code code;
  if (std::filesystem::is_directory(path, code)) return load(path / tokenizer_file, end);
  TESON_TRY(std::string json, read_file(path, file_bytes_max));
  return parse(std::move(json), path.string(), end);
}

}  // namespace teson::data

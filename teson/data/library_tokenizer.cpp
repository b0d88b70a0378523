#include "teson/data/library_tokenizer.h"

#include <charconv>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/json.h"
#include "teson/base/little_endian.h"
#include "teson/base/utf8.h"
#include "teson/data/byte_text.h"

namespace teson::data {
namespace {

// How a vocabulary writes bytes and the spaces between words.
class WordMarks {
 public:
  WordMarks(const nlohmann::json& file, JsonFields& model)
      : prefix_(model.is_set("continuing_subword_prefix") ? model.text("continuing_subword_prefix")
                                                          : ""),
        suffix_(model.is_set("end_of_word_suffix") ? model.text("end_of_word_suffix") : "") {
    std::string stages;
    for (const char* stage : {"normalizer", "pre_tokenizer"})
      stages += file.value(stage, nlohmann::json()).dump();
    is_byte_level_ = contains(stages, "\"ByteLevel\"");
    const bool keeps_spaces = is_byte_level_ || contains(stages, space_mark);
    begins_word_ = !prefix_.empty() || (!keeps_spaces && model_type(file["model"]) == "WordLevel");
  }

  std::string text_of(std::string token) const {
    unsigned char byte = 0;
    if (token.size() == 6 && token.starts_with("<0x") &&
        std::from_chars(&token[3], &token[5], byte, 16).ptr == &token[5])
      return {static_cast<char>(byte)};
    const bool goes_on = !prefix_.empty() && token.starts_with(prefix_);
    if (goes_on) token.erase(0, prefix_.size());
    const bool ends_word = !suffix_.empty() && token.ends_with(suffix_);
    if (ends_word) token.resize(token.size() - suffix_.size());
    return (begins_word_ && !goes_on ? " " : "") +
           (is_byte_level_ ? read_spelled(token).value_or(token) : with_spaces(token)) +
           (ends_word ? " " : "");
  }

 private:
  std::string prefix_, suffix_;
  bool is_byte_level_ = false, begins_word_ = false;
};

}  // namespace

Result<std::string> LibraryTokenizer::ask(const nlohmann::json& request,
                                          std::string_view argument) {
  if (!has_sent_file_) TESON_TRY_VOID(python_.fetch({{"command", "tokenizer"}}, tokenizer_.json()));
  has_sent_file_ = true;
  return python_.fetch(request, argument);
}

Result<void> LibraryTokenizer::encode(std::string_view text, bool is_marked,
                                      std::vector<TokenId>& ids) {
  TESON_TRY(const std::string answer, ask({{"command", "encode"}, {"marked", is_marked}}, text));
  for (std::size_t at = 0; at < answer.size(); at += sizeof(TokenId))
    ids.push_back(get_number<TokenId>(std::as_bytes(std::span(answer)), at));
  return {};
}

Result<std::string> LibraryTokenizer::decode(std::span<const TokenId> ids) {
  return ask({{"command", "decode"}, {"ids", ids}}, "");
}

std::string model_type(const nlohmann::json& model) {
  if (model.contains("type") && model["type"].is_string()) return model["type"].get<std::string>();
  if (model.contains("merges")) return "BPE";
  if (model.contains("vocab") && model["vocab"].is_array()) return "Unigram";
  return model.contains("continuing_subword_prefix") ? "WordPiece" : "WordLevel";
}

Result<std::vector<std::string>> read_any_vocabulary(const nlohmann::json& file) {
  JsonFields outer(file);
  const nlohmann::json& model = outer.object("model");
  TESON_TRY_VOID(outer.check());
  JsonFields fields(model, outer, "model.");
  const WordMarks word_marks(file, fields);
  std::vector<std::string> texts;
  const auto add = [&](const std::string& token, const nlohmann::json& id) {
    if (!id.is_number_unsigned() || id.get<std::uint64_t>() >= vocabulary_max) {
      return fields.wrong("vocab",
                          fmt::format("a number below {} for each token, found {} for '{}'",
                                      vocabulary_max, shorten(id.dump(), 40), shorten(token, 40)));
    }
    const auto place = id.get<std::size_t>();
    if (place >= texts.size()) texts.resize(place + 1);
    if (!texts[place].empty())
      fields.wrong("vocab", fmt::format("a number for each token, found {} twice", place));
    texts[place] = word_marks.text_of(token);
  };
  if (model_type(model) == "Unigram") {
    for (const nlohmann::json& piece : fields.list("vocab")) {
      if (piece.is_array() && !piece.empty() && piece[0].is_string()) {
        add(piece[0].get<std::string>(), texts.size());
      } else {
        fields.wrong("vocab", "pairs of a token and its score");
      }
    }
  } else {
    for (const auto& [token, id] : fields.object("vocab").items())
      add(token, id);
  }
  TESON_TRY_VOID(outer.check());
  return texts;
}

}  // namespace teson::data

#pragma once

#include <cstddef>
#include <span>
#include <stop_token>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/error.h"
#include "teson/data/bpe.h"
#include "teson/data/python_helper.h"

namespace teson::data {

/// Each child process holds the whole tokenizer, up to half a gigabyte.
inline constexpr std::size_t library_processes_max = 8;

/// Encodes and decodes with Hugging Face's `tokenizers` library, in a child process that starts at
/// the first call: python/teson/training/prepare/tokenizer.py. One thread.
class LibraryTokenizer {
 public:
  /// `python` and `stop`: see PythonHelper.
  explicit LibraryTokenizer(Tokenizer tokenizer, std::string python = {}, std::stop_token stop = {})
      : tokenizer_(std::move(tokenizer)), python_(std::move(python), std::move(stop)) {}

  /// Appends the tokens of a whole text, or of a marked one as encode_marked_text does.
  Result<void> encode(std::string_view text, bool is_marked, std::vector<TokenId>& ids);
  /// Special tokens are given by name, and ids outside the vocabulary are left out.
  Result<std::string> decode(std::span<const TokenId> ids);

 private:
  Result<std::string> ask(const nlohmann::json& request, std::string_view argument);

  Tokenizer tokenizer_;
  PythonHelper python_;
  bool has_sent_file_ = false;
};

/// "BPE", "Unigram", "WordPiece" or "WordLevel", which the model of an older file does not name.
std::string model_type(const nlohmann::json& model);

/// For each id of a tokenizer.json's model, roughly the text that it stands for: enough to show
/// tokens and to compare vocabularies without Python. `invalid` for a damaged vocabulary.
Result<std::vector<std::string>> read_any_vocabulary(const nlohmann::json& file);

}  // namespace teson::data

#pragma once

#include <filesystem>
#include <memory>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/error.h"
#include "teson/data/bpe.h"

namespace teson::data {

/// The file in a run's folder, and the section of a checkpoint, that hold TokenizerConfig::json.
inline constexpr const char* tokenizer_config_file = "tokenizer_settings.json";
inline constexpr const char* tokenizer_config_section = "tokenizer_settings";

/// What a model says about its tokens outside tokenizer.json: the chat template, BOS, EOS, padding
/// and the defaults for generation. It travels from the base model through the run's checkpoints to
/// the export. Immutable; copies share. Threads: any.
class TokenizerConfig {
 public:
  TokenizerConfig();
  /// Reads those files of a Hugging Face folder that are there. `invalid` names a damaged one.
  static Result<TokenizerConfig> load(const std::filesystem::path& folder);
  /// The reverse of json().
  static Result<TokenizerConfig> parse(std::string_view json, std::string_view name);
  /// Empty if nothing is known.
  std::string json() const;
  bool empty() const;
  bool has_chat_template() const;

  /// Parses a tokenizer.json. A base model's EOS ends its documents. That of a chat model ends a
  /// turn, and serves for documents only if the tokenizer has no usual end-of-text token. Tokens
  /// that only the folder's other files list are added: see listed_tokens.
  Result<Tokenizer> tokenizer(std::string json, std::string_view name) const;

  /// With the parts of `other` that this one lacks, except for its listed tokens.
  TokenizerConfig or_else(const TokenizerConfig& other) const;
  /// An empty `source` removes the template, so that the built-in one is used.
  TokenizerConfig with_chat_template(const std::string& source) const;
  /// For a model that has learned to end with `stops`, and perhaps with the built-in template.
  TokenizerConfig after_training(const std::string& added_template,
                                 const std::set<std::string>& stops,
                                 const Tokenizer& tokenizer) const;

  /// The tokens that end generation; never none.
  std::vector<TokenId> stop_tokens(const Tokenizer& tokenizer) const;
  /// All that training/prepare/chat.py needs. `date` is the template's today, as YYYY-MM-DD.
  nlohmann::json chat_format(const Tokenizer& tokenizer, const std::string& date) const;

  // For an export: tokenizer_config.json, generation_config.json, and the ids in config.json.
  nlohmann::json tokenizer_settings(const Tokenizer& tokenizer) const;
  nlohmann::json generation_settings(const Tokenizer& tokenizer) const;
  nlohmann::json token_ids(const Tokenizer& tokenizer) const;

 private:
  explicit TokenizerConfig(nlohmann::json all);
  std::shared_ptr<const nlohmann::json> all_;
};

/// The local date as YYYY-MM-DD.
std::string today();

}  // namespace teson::data

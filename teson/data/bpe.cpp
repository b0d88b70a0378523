#include "teson/data/bpe.h"

#include <algorithm>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/data/bpe_tables.h"

namespace teson::data {

void AddedTokens::add(std::string name, TokenId token) {
  begins_[static_cast<unsigned char>(name[0])] = true;
  tokens_.emplace(std::move(name), token);
}

std::optional<AddedTokens::Found> AddedTokens::find(std::string_view text, std::size_t at) const {
  if (tokens_.empty()) return std::nullopt;
  for (; at < text.size(); ++at) {
    if (!begins_[static_cast<unsigned char>(text[at])]) continue;
    for (std::string_view rest = text.substr(at); !rest.empty();) {
      // The greatest name that is not after `rest` begins with every name that `rest` begins with.
      const auto nearest = tokens_.lower_bound(rest);
      if (nearest == tokens_.end()) break;
      const auto& [name, token] = *nearest;
      if (rest.starts_with(name)) return Found{at, at + name.size(), token};
      rest = {rest.begin(), std::ranges::mismatch(rest, name).in1};
    }
  }
  return std::nullopt;
}

const std::string& Tokenizer::json() const {
  return tables_->json;
}
const std::string& Tokenizer::fingerprint() const {
  return tables_->fingerprint;
}
const std::string& Tokenizer::why_library() const {
  return tables_->why_library;
}
bool Tokenizer::is_bpe() const {
  return tables_->is_bpe;
}
std::size_t Tokenizer::vocabulary_size() const {
  return tables_->bytes.size();
}
TokenId Tokenizer::end_of_text() const {
  return tables_->end_of_text;
}

std::optional<TokenId> Tokenizer::special(std::string_view name) const {
  const auto found = tables_->special.find(name);
  if (found == tables_->special.end()) return std::nullopt;
  return found->second;
}

std::optional<TokenId> Tokenizer::begin_of_text() const {
  return tables_->begin_of_text;
}

const std::vector<SpecialToken>& Tokenizer::special_tokens() const {
  return tables_->special_list;
}

std::string_view Tokenizer::find_special(std::string_view text) const {
  const auto found = tables_->special_names.find(text, 0);
  return found ? text.substr(found->begin, found->end - found->begin) : std::string_view();
}

std::string_view Tokenizer::bytes_of(TokenId id) const {
  TESON_CHECK(id < tables_->bytes.size(), id, tables_->bytes.size());
  return tables_->bytes[id];
}

Result<std::vector<TokenId>> Tokenizer::encode(std::string_view text) const {
  std::vector<TokenId> ids;
  TESON_TRY_VOID(Encoder(*this).encode(text, ids));
  return ids;
}

Result<std::string> Tokenizer::decode(std::span<const TokenId> ids) const {
  std::string text;
  for (const TokenId id : ids) {
    if (id >= tables_->bytes.size()) {
      return fail(ErrorKind::invalid, fmt::format("token {} is outside the vocabulary of {} tokens",
                                                  id, tables_->bytes.size()));
    }
    text += tables_->bytes[id];
  }
  return text;
}

}  // namespace teson::data

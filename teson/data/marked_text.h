#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/bpe.h"

namespace teson::data {

/// Marked text is a rendered conversation on its way to the tokenizer. Its marks are bytes that
/// UTF-8 never has, so no text can forge them.
inline constexpr char marked_text_begins = '\xFD';  ///< the first byte
inline constexpr char special_mark = '\xFC';  ///< on both sides of the name of a special token
inline constexpr char loss_mark = '\xFB';     ///< switches the loss on or off; it starts off

inline bool is_marked_text(std::string_view document) {
  return document.starts_with(marked_text_begins);
}

/// Marks the names of special tokens in a plain text. All of it carries loss.
std::string mark_special_tokens(std::string_view text, const Tokenizer& tokenizer);

/// The texts between the special tokens, for learning a tokenizer.
std::vector<std::string> unmarked_texts(std::string_view marked);

/// Appends the tokens. Text is tokenized as if the loss marks were not there, and a token is masked
/// (masked_bit) unless it overlaps text with the loss on: both as in `apply_chat_template`.
/// `invalid` for a special token that the tokenizer lacks.
Result<void> encode_marked_text(std::string_view marked, const Tokenizer& tokenizer,
                                Encoder& encoder, std::vector<TokenId>& ids);

}  // namespace teson::data

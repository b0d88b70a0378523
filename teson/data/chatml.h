#pragma once

#include <array>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/bpe.h"

namespace teson::data {

/// In data.version 1, a conversation is a document in the form ChatML:
///   <|im_start|>user\nHello<|im_end|>\n<|im_start|>assistant\nGood day!<|im_end|>\n
/// Until it is encoded, a byte that UTF-8 never has stands for each of the two special tokens. So
/// no text can forge them, and a conversation is told from a text by its first byte.
inline constexpr char turn_begins = '\xFE', turn_ends = '\xFF';
inline constexpr std::array<std::string_view, 2> turn_names = {"<|im_start|>", "<|im_end|>"};

bool is_conversation(std::string_view document);
/// Adds a turn, or only its beginning, for a model to go on with. White space around the text is
/// left out, since a line end at its beginning would be one token with that of the role.
void begin_turn(std::string& conversation, std::string_view role);
void add_turn(std::string& conversation, std::string_view role, std::string_view text);

/// What stands between these tokens, for learning a tokenizer.
std::vector<std::string> texts_of(std::string_view conversation);

/// Appends its tokens. All are masked (masked_bit) but the assistant's words and the token that
/// ends them. A role's line and what follows are encoded apart, as they are when a model answers.
/// Where the tokenizer has no such special tokens, their names are encoded as text.
Result<void> encode_conversation(std::string_view conversation, const Tokenizer& tokenizer,
                                 Encoder& encoder, std::vector<TokenId>& ids);

/// The same form as a template for `transformers` (apply_chat_template), which gives the same
/// tokens: those of a conversation that follows another document. `none` if the tokenizer has no
/// such special tokens.
std::optional<std::string> chat_template(const Tokenizer& tokenizer);

}  // namespace teson::data

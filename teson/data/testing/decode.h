#pragma once

#include <span>
#include <string>

#include "teson/data/bpe.h"

namespace teson::data {

/// The bytes of the tokens, added tokens by name. It gives back what was encoded, but for what a
/// normalizer changed and a space that was put before it.
inline std::string decode(const Tokenizer& tokenizer, std::span<const TokenId> ids) {
  std::string text;
  for (const TokenId id : ids)
    text += tokenizer.bytes_of(id);
  return text;
}

}  // namespace teson::data

#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "teson/data/bpe.h"

namespace teson::data {

inline constexpr TokenId no_token = UINT32_MAX;

inline std::uint64_t pair_key(TokenId left, TokenId right) {
  return static_cast<std::uint64_t>(left) << 32 | right;
}

/// Lets maps of strings be asked with views.
struct TextHash {
  using is_transparent = void;
  std::size_t operator()(std::string_view text) const {
    return std::hash<std::string_view>{}(text);
  }
};
using TokensByText = std::unordered_map<std::string, TokenId, TextHash, std::equal_to<>>;

struct PairHash {
  std::size_t operator()(std::uint64_t key) const {
    key ^= key >> 29;
    key *= 0x9E37'79B9'7F4A'7C15ULL;
    return key ^ key >> 32;
  }
};

/// Tokens that are found in a text by their names: the leftmost, and of several there the longest.
class AddedTokens {
 public:
  struct Found {
    std::size_t begin, end;
    TokenId token;
  };
  void add(std::string name, TokenId token);
  /// The next one from `at` on.
  std::optional<Found> find(std::string_view text, std::size_t at) const;

 private:
  std::map<std::string, TokenId, std::greater<>> tokens_;  ///< "ab" before "a"
  std::array<bool, 256> begins_{};                         ///< some name begins with this byte
};

/// Where a tokenizer of SentencePiece's kind puts a space of its own: before a text, and before
/// what stands between two special tokens.
enum class OwnSpace : std::uint8_t {
  none,
  always,
  unless_there,  ///< if no space stands there
  at_begin,      ///< the same, but only before the text as a whole
};

/// What copies of a Tokenizer share.
struct TokenizerTables {
  struct Merged {
    std::uint32_t rank;  ///< of two merges the one with the lower rank comes first
    TokenId token;
  };

  std::string json, fingerprint;
  std::string why_library;  ///< if set, only `bytes` and the special tokens are
  bool is_bpe = true;
  std::vector<std::string> bytes;      ///< of every token, added ones by name
  std::array<TokenId, 256> of_byte{};  ///< no_token: the byte is left out
  std::unordered_map<std::uint64_t, Merged, PairHash> merges;  ///< by pair_key
  TokensByText special;
  std::vector<SpecialToken> special_list;
  AddedTokens special_names;
  TokenId end_of_text = no_token;
  std::optional<TokenId> begin_of_text;

  std::vector<std::string> patterns;  ///< for Pretokenizer
  bool compose = false;               ///< text is brought into the normal form NFC
  bool marks_spaces = false;          ///< of SentencePiece's kind: "▁" in a text is a space, too
  OwnSpace own_space = OwnSpace::none;
  TokensByText characters;  ///< of several bytes, which stand for these before anything is merged
  TokensByText whole;       ///< pieces that are a token at once, whatever the merges say
  /// Added tokens that are found in text; [1] after it was normalized.
  std::array<AddedTokens, 2> added;
};

}  // namespace teson::data

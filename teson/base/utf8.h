#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace teson {

/// A character as RFC 3629 has it: no surrogates, no overlong forms. One that is broken has 1 byte,
/// or the rest of the text if that ends inside it.
struct Utf8Character {
  std::size_t bytes = 1;
  char32_t code = 0xFFFD;
  bool valid = false;
};
/// Of a text that is not empty.
Utf8Character first_character(std::string_view text);

/// How many bytes of `text` from its start are whole, valid characters.
std::size_t valid_utf8_prefix(std::string_view text);

/// Whether `tail` (what follows a valid prefix) may become a character once more bytes come.
bool is_incomplete_utf8(std::string_view tail);

/// The largest boundary between two characters that is <= `at`, in valid UTF-8.
std::size_t character_boundary(std::string_view text, std::size_t at);

/// For messages: at most `bytes_max` bytes of a text that may be as long as the input, then "…".
std::string shorten(std::string_view text, std::size_t bytes_max = 200);

}  // namespace teson

#include "teson/base/utf8.h"

#include <cstdint>
#include <cstring>

#include <boost/locale/utf.hpp>

namespace teson {
namespace {

constexpr std::uint64_t high_bits = 0x8080808080808080ULL;

using Utf8 = boost::locale::utf::utf_traits<char>;

}  // namespace

Utf8Character first_character(std::string_view text) {
  const char* next = text.data();
  const char32_t code = Utf8::decode(next, text.data() + text.size());
  if (code == boost::locale::utf::incomplete) return {.bytes = text.size()};
  if (code == boost::locale::utf::illegal) return {};
  return {.bytes = static_cast<std::size_t>(next - text.data()), .code = code, .valid = true};
}

std::size_t valid_utf8_prefix(std::string_view text) {
  std::size_t at = 0;
  while (at < text.size()) {
    std::uint64_t word = 0;
    while (at + sizeof word <= text.size()) {
      std::memcpy(&word, text.data() + at, sizeof word);
      if ((word & high_bits) != 0) break;
      at += sizeof word;
    }
    if (at == text.size()) break;
    const Utf8Character character = first_character(text.substr(at));
    if (!character.valid) break;
    at += character.bytes;
  }
  return at;
}

bool is_incomplete_utf8(std::string_view tail) {
  const char* next = tail.data();
  return !tail.empty() &&
         Utf8::decode(next, tail.data() + tail.size()) == boost::locale::utf::incomplete;
}

std::size_t character_boundary(std::string_view text, std::size_t at) {
  if (at >= text.size()) return text.size();
  while (at > 0 && Utf8::is_trail(text[at]))
    --at;
  return at;
}

std::string shorten(std::string_view text, std::size_t bytes_max) {
  if (text.size() <= bytes_max) return std::string(text);
  return std::string(text.substr(0, character_boundary(text, bytes_max))) + "…";
}

}  // namespace teson

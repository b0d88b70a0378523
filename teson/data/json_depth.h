#pragma once

#include <cstddef>
#include <string_view>

namespace teson::data {

/// Printing, copying and comparing JSON are recursive, so users' files may nest only this deep.
inline constexpr int json_depth_max = 100;

/// Whether arrays and objects nest deeper than that. The text need not be valid JSON.
inline bool is_too_deep(std::string_view json) {
  std::ptrdiff_t depth = 0;
  bool in_string = false;
  for (std::size_t at = 0; at < json.size(); ++at) {
    const char byte = json[at];
    if (byte == '"') in_string = !in_string;
    if (byte == '\\') ++at;
    if (in_string) continue;
    if (byte == '[' || byte == '{') ++depth;
    if (byte == ']' || byte == '}') --depth;
    if (depth > json_depth_max) return true;
  }
  return false;
}

}  // namespace teson::data

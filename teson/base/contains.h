#pragma once

#include <string_view>

namespace teson {

/// Whether `part`, a text or a character, occurs in `text`: C++23's std::string_view::contains.
constexpr bool contains(std::string_view text, const auto& part) {
  return text.find(part) != std::string_view::npos;
}

}  // namespace teson

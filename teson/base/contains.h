#pragma once

#include <algorithm>
#include <string_view>

namespace teson {

/// Whether `part`, a text or a character, occurs in `text`: C++23's std::string_view::contains.
constexpr bool contains(std::string_view text, const auto& part) {
  return text.find(part) != std::string_view::npos;
}

/// Whether an element of `range` equals `value`: C++23's std::ranges::contains.
template <std::ranges::range Range>
  requires(!std::convertible_to<Range, std::string_view>)
constexpr bool contains(const Range& range, const auto& value) {
  return std::ranges::find(range, value) != std::ranges::end(range);
}

}  // namespace teson

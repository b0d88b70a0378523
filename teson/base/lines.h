#pragma once

#include <algorithm>
#include <string_view>

namespace teson {

/// Takes what stands before the first `mark` off a text, or all of it if there is none. The mark
/// goes too, and is not returned.
inline std::string_view take_until(std::string_view& text, char mark) {
  const std::string_view part = text.substr(0, text.find(mark));
  text.remove_prefix(std::min(part.size() + 1, text.size()));
  return part;
}

/// Takes the first line off a text that is not empty, and its end with it, which is not returned.
inline std::string_view take_line(std::string_view& text) {
  return take_until(text, '\n');
}

}  // namespace teson

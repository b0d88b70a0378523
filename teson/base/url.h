#pragma once

#include <filesystem>
#include <string_view>

namespace teson {

/// Whether this is SCHEME://…, and so no local path. `/` and `parent_path` keep a URL as it is, but
/// `absolute` and `lexically_normal` do not.
inline bool is_url(const std::filesystem::path& place) {
  const std::string_view text = place.native();
  const std::size_t end = text.find("://");
  return end != std::string_view::npos && end + 1 == text.find('/');
}

}  // namespace teson

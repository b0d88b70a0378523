#pragma once

#include <filesystem>
#include <system_error>

namespace teson {

/// Whether a file or folder is there, following links. It is false if that cannot be found out.
inline bool file_exists(const std::filesystem::path& path) {
  std::error_code code;
  return std::filesystem::exists(path, code);
}

}  // namespace teson

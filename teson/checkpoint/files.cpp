#include "teson/checkpoint/files.h"

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <sys/stat.h>

#include "teson/base/file.h"
#include "teson/base/read_at.h"
#include "teson/base/url.h"
#include "teson/checkpoint/bucket.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;

Result<std::map<std::string, std::uint64_t>> list_folder(const fs::path& folder) {
  std::map<std::string, std::uint64_t> sizes;
  if (is_url(folder)) {
    TESON_TRY(const auto listed, ask_bucket("list", folder, {}));
    return listed.get_to(sizes);
  }
  std::error_code code;
  for (fs::directory_iterator at(folder, code), end; !code && at != end; at.increment(code)) {
    std::error_code no_file;
    sizes.emplace(at->path().filename(), at->file_size(no_file));
  }
  if (!code || code == std::errc::no_such_file_or_directory) return sizes;
  return fail_errno(fmt::format("list '{}'", folder.string()), code.value());
}

Result<bool> is_present(const fs::path& path) {
  if (is_url(path))
    return ask_bucket("size", path, {}).map([](const auto& size) { return !size.is_null(); });
  std::error_code code;
  return fs::symlink_status(path, code).type() != fs::file_type::not_found;
}

Result<InputFile> InputFile::open(const fs::path& path) {
  InputFile input;
  input.path_ = path;
  if (is_url(path)) {
    TESON_TRY(const auto size, ask_bucket("size", path, {}));
    input.size_ = size.is_null() ? 0 : size.get<std::uint64_t>();
    if (!size.is_null()) return input;
  } else if (is_present(path) == true) {
    TESON_TRY(input.file_, open_file(path, O_RDONLY));
    struct stat info{};
    if (::fstat(input.file_.get(), &info) != 0)
      return fail_errno(fmt::format("stat '{}'", path.string()), errno);
    input.size_ = static_cast<std::uint64_t>(info.st_size);
    return input;
  }
  return fail(ErrorKind::invalid, fmt::format("'{}' is missing", path.string()));
}

Result<void> InputFile::read(std::uint64_t offset, std::span<std::byte> into) const {
  std::size_t got = 0;
  if (file_) {
    TESON_TRY(got, read_at(file_.get(), offset, into, path_));
  } else if (!into.empty()) {
    const auto take = [&](std::string_view data) -> Result<void> {
      const std::size_t bytes = std::min(data.size(), into.size() - got);
      std::memcpy(into.data() + std::exchange(got, got + bytes), data.data(), bytes);
      return {};
    };
    TESON_TRY_VOID(ask_bucket("read", path_, {{"offset", offset}, {"count", into.size()}}, take));
  }
  if (got == into.size()) return {};
  return fail(ErrorKind::invalid, fmt::format("'{}' ends at byte {}, {} bytes short",
                                              path_.string(), offset + got, into.size() - got));
}

Result<std::string> read_text(const fs::path& path, std::size_t bytes_max) {
  TESON_TRY(const InputFile file, InputFile::open(path));
  if (file.size() > bytes_max) {
    return fail(ErrorKind::invalid, fmt::format("'{}' has {} bytes, expected at most {}",
                                                path.string(), file.size(), bytes_max));
  }
  std::string text(file.size(), '\0');
  TESON_TRY_VOID(file.read(0, std::as_writable_bytes(std::span(text))));
  return text;
}

Result<void> write_text(const fs::path& path, std::string_view text) {
  if (!is_url(path)) return write_file_atomic(path, text);
  return ask_bucket("write", path, {{"text", text}}).map([](const nlohmann::json&) {});
}

}  // namespace teson::checkpoint

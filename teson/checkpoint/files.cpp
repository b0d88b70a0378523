#include "teson/checkpoint/files.h"

#include "teson/checkpoint/bucket.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;
namespace {

Disk& disk_at(const fs::path& place) {
  static SystemDisk local;
  return disk_of(place, local);
}

}  // namespace

Result<std::map<std::string, std::uint64_t>> list_folder(const fs::path& folder) {
  return disk_at(folder).list(folder);
}

Result<bool> is_present(const fs::path& path) {
  return disk_at(path).contains(path);
}

Result<InputFile> InputFile::open(const fs::path& path) {
  InputFile input;
  input.path_ = path;
  TESON_TRY(input.source_, disk_at(path).open(path));
  if (input.source_.read) return input;
  return fail(ErrorKind::invalid, "'{}' is missing", path.string());
}

Result<void> InputFile::read(std::uint64_t offset, std::span<std::byte> into) const {
  TESON_TRY(const std::size_t got, source_.read(offset, into));
  if (got == into.size()) return {};
  return fail(ErrorKind::invalid, "'{}' ends at byte {}, {} bytes short", path_.string(),
              offset + got, into.size() - got);
}

Result<std::string> read_text(const fs::path& path, std::size_t bytes_max) {
  TESON_TRY(const InputFile file, InputFile::open(path));
  if (file.size() > bytes_max) {
    return fail(ErrorKind::invalid, "'{}' has {} bytes, expected at most {}", path.string(),
                file.size(), bytes_max);
  }
  std::string text(file.size(), '\0');
  TESON_TRY_VOID(file.read(0, std::as_writable_bytes(std::span(text))));
  return text;
}

Result<void> write_text(const fs::path& path, std::string_view text) {
  return disk_at(path).replace(path, text);
}

}  // namespace teson::checkpoint

#include "teson/hosts/host_files.h"

#include <algorithm>
#include <cerrno>
#include <span>
#include <system_error>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/read_at.h"
#include "teson/job/private_folder.h"

namespace teson::hosts {
namespace fs = std::filesystem;
namespace {

constexpr std::uint64_t piece_bytes = 4 << 20;
/// Of a folder that is copied, which a link may have made endless.
constexpr std::size_t entries_max = 1'000'000;

Result<void> outcome(const std::error_code& code, const char* what, const std::string& path) {
  if (!code) return {};
  return fail_errno(what, path, code.value());
}

Result<FileEntry> entry_of(const fs::path& path) {
  struct stat info{};
  if (::stat(path.c_str(), &info) != 0) return fail_errno("stat", path, errno);
  return FileEntry{path.string(), S_ISDIR(info.st_mode), static_cast<std::uint64_t>(info.st_size),
                   info.st_mode & 0777};
}

}  // namespace

Result<std::vector<FileEntry>> OwnFiles::list(const std::string& path) {
  std::vector<FileEntry> entries;
  std::error_code code;
  if (!fs::exists(path, code)) return entries;
  TESON_TRY(entries.emplace_back(), entry_of(path));
  if (!entries.front().is_folder) return entries;
  const auto follow = fs::directory_options::follow_directory_symlink;
  for (fs::recursive_directory_iterator entry(path, follow, code), end; !code && entry != end;
       entry.increment(code)) {
    // One that goes meanwhile is not there.
    if (auto found = entry_of(entry->path())) entries.push_back(std::move(*found));
    if (entries.size() > entries_max)
      return fail(ErrorKind::overloaded, fmt::format("'{}' holds too many files", path));
  }
  TESON_TRY_VOID(outcome(code, "list", path));
  return entries;
}

Result<std::uint64_t> OwnFiles::digest(const std::string& path) {
  TESON_TRY(auto entries, list(path));
  std::ranges::sort(entries, {}, &FileEntry::path);
  std::uint64_t digest = 0;
  for (const FileEntry& entry : entries) {
    digest = hash64(std::string_view(entry.path).substr(path.size()), digest);
    for (std::uint64_t offset = 0; !entry.is_folder && offset < entry.bytes;) {
      TESON_TRY(const std::string piece, read(entry.path, offset, piece_bytes));
      if (piece.empty()) break;
      digest = hash64(piece, digest);
      offset += piece.size();
    }
  }
  return digest;
}

Result<std::string> OwnFiles::read(const std::string& path, std::uint64_t offset,
                                   std::uint64_t bytes_max) {
  TESON_TRY(const Fd file, open_file(path, O_RDONLY));
  std::string bytes(static_cast<std::size_t>(std::min(bytes_max, piece_bytes)), '\0');
  TESON_TRY(const std::size_t got,
            read_at(file.get(), offset, std::as_writable_bytes(std::span(bytes)), path));
  bytes.resize(got);
  return bytes;
}

Result<void> OwnFiles::write(const std::string& path, std::uint64_t offset, std::string_view bytes,
                             std::uint32_t mode) {
  TESON_TRY_VOID(make_folders(fs::path(path).parent_path()));
  TESON_TRY(const Fd file, open_file(path, O_WRONLY | O_CREAT, mode));
  const auto place = static_cast<off_t>(offset);
  if (::ftruncate(file.get(), place) != 0 || ::lseek(file.get(), place, SEEK_SET) != place)
    return fail_errno("write", path, errno);
  return write_all(file.get(), bytes, path);
}

Result<void> OwnFiles::make_folder(const std::string& path) {
  return job::make_own_folder(path);
}

Result<void> OwnFiles::rename(const std::string& from, const std::string& to) {
  std::error_code code;
  fs::rename(from, to, code);
  return outcome(code, "rename to", to);
}

Result<void> OwnFiles::remove(const std::string& path) {
  std::error_code code;
  fs::remove_all(path, code);
  return outcome(code, "remove", path);
}

namespace {

Result<void> copy_file(HostFiles& from, HostFiles& to, const FileEntry& file,
                       const std::string& target) {
  std::uint64_t offset = 0;
  while (true) {
    TESON_TRY(const std::string bytes, from.read(file.path, offset, piece_bytes));
    if (bytes.empty() && offset > 0) return {};
    TESON_TRY_VOID(to.write(target, offset, bytes, file.mode));
    if (bytes.size() < piece_bytes) return {};
    offset += bytes.size();
  }
}

}  // namespace

Result<void> copy(HostFiles& from, HostFiles& to, const fs::path& path,
                  const std::function<Result<void>()>& approve) {
  TESON_TRY(const auto entries, from.list(path));
  if (entries.empty()) return fail(ErrorKind::failed, fmt::format("'{}' is gone", path.string()));
  TESON_TRY(const std::uint64_t there, to.digest(path));
  if (there != 0) {  // else all of it would be read twice
    TESON_TRY(const std::uint64_t here, from.digest(path));
    if (here == there) return approve ? approve() : Result<void>();
  }
  // Whoever sees it at its place sees all of it.
  const std::string partial =
      (path.parent_path() / (".partial-copy-" + path.filename().string())).string();
  TESON_TRY_VOID(to.remove(partial));
  for (const FileEntry& entry : entries) {
    const std::string target = partial + entry.path.substr(path.string().size());
    TESON_TRY_VOID(entry.is_folder ? to.make_folder(target) : copy_file(from, to, entry, target));
  }
  if (approve) TESON_TRY_VOID(approve().or_else([&](const Error&) { (void)to.remove(partial); }));
  TESON_TRY_VOID(to.remove(path));
  return to.rename(partial, path);
}

}  // namespace teson::hosts

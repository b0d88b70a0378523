#include "teson/job/socket_folder.h"

#include <cstdlib>
#include <ctime>
#include <string>
#include <system_error>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/file.h"

namespace teson::job {
namespace fs = std::filesystem;
namespace {

constexpr std::string_view prefix = "teson-";
constexpr std::size_t name_bytes = prefix.size() + 6;
constexpr int entries_max = 1000;
/// Younger ones without s/ may just be made: it comes after the lock.
constexpr int unfinished_age_min_s = 60;

bool is_folder_of_ours(const fs::path& path, struct stat& info) {
  return ::lstat(path.c_str(), &info) == 0 && S_ISDIR(info.st_mode) && info.st_uid == ::geteuid();
}

}  // namespace

Result<fs::path> socket_base(const fs::path& wanted) {
  if (!wanted.empty()) {
    if (wanted.string().size() <= socket_base_bytes_max) return wanted;
    return fail(
        ErrorKind::invalid,
        fmt::format("the folder for sockets '{}' is longer than {} bytes; a unix socket's address "
                    "would not hold a path in it",
                    wanted.string(), socket_base_bytes_max));
  }
  const char* const runtime = std::getenv("XDG_RUNTIME_DIR");
  const char* const temporary = std::getenv("TMPDIR");
  struct stat info{};
  for (const char* const folder : {runtime, temporary, "/tmp"}) {
    if (folder == nullptr || folder[0] != '/' ||
        std::string_view(folder).size() > socket_base_bytes_max)
      continue;
    if (::access(folder, W_OK | X_OK) == 0 &&
        (folder != runtime || is_folder_of_ours(folder, info)))
      return fs::path(folder);
  }
  return fail(
      ErrorKind::failed,
      fmt::format("there is no folder for the run's sockets, since '/tmp' cannot be written: "
                  "set XDG_RUNTIME_DIR to a folder of yours whose path has at most {} bytes",
                  socket_base_bytes_max));
}

namespace {

Result<void> make_inner(const fs::path& path) {
  struct stat there{};
  if (::mkdir((path / "s").c_str(), 0700) == 0) return {};
  if (errno == EEXIST && is_folder_of_ours(path / "s", there)) return {};
  return fail_errno("make a folder in", path, errno);
}

/// Locks a folder that was just made, and finishes it.
Result<Fd> take_folder(const fs::path& path) {
  TESON_TRY(Fd lock, open_file(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW));
  TESON_TRY(const auto held, stat_file(lock.get(), path));
  if (held.st_uid != ::geteuid() || (held.st_mode & 077) != 0) {
    return fail(ErrorKind::failed,
                fmt::format("'{}' is a folder of another user or open to others; expected one of "
                            "this run",
                            path.string()));
  }
  // Who looks for stale ones holds it for a moment.
  while (::flock(lock.get(), LOCK_EX) != 0) {
    if (errno != EINTR) return fail_errno("lock", path, errno);
  }
  TESON_TRY_VOID(make_inner(path));
  return lock;
}

}  // namespace

Result<OwnedSocketFolder> make_socket_folder(const fs::path& base) {
  std::string path = (base / (std::string(prefix) + "XXXXXX")).string();
  if (::mkdtemp(path.data()) == nullptr) return fail_errno("make a folder in", base, errno);
  auto lock = take_folder(path);
  if (!lock) {
    remove_socket_folder(path);
    return fail(lock.error());
  }
  return OwnedSocketFolder{path, std::move(*lock)};
}

Result<bool> restore_socket_folder(OwnedSocketFolder& folder) {
  struct stat held{}, there{}, inner{};
  const bool same = ::fstat(folder.lock.get(), &held) == 0 &&
                    ::lstat(folder.path.c_str(), &there) == 0 && held.st_ino == there.st_ino &&
                    held.st_dev == there.st_dev;
  if (same && is_folder_of_ours(folder.sockets(), inner)) return false;
  if (same) return make_inner(folder.path).map([] { return true; });
  if (::mkdir(folder.path.c_str(), 0700) != 0 && errno != EEXIST)
    return fail_errno("make folder", folder.path, errno);
  TESON_TRY(folder.lock, take_folder(folder.path));
  return true;
}

void remove_socket_folder(const fs::path& folder) {
  std::error_code ignored;
  fs::remove_all(folder, ignored);
}

void remove_stale_socket_folder(const fs::path& folder) {
  const std::string name = folder.filename().string();
  struct stat info{};
  if (name.size() != name_bytes || name.rfind(prefix, 0) != 0 || !is_folder_of_ours(folder, info))
    return;
  const auto lock = open_file(folder, O_RDONLY | O_DIRECTORY | O_NOFOLLOW);
  if (!lock || !try_lock(lock->get(), folder).value_or(false)) return;
  struct stat inner{};
  if (!is_folder_of_ours(folder / "s", inner) &&
      std::time(nullptr) - info.st_mtime < unfinished_age_min_s)
    return;
  remove_socket_folder(folder);
}

void remove_stale_socket_folders(const fs::path& base) {
  std::error_code code;
  int looked_at = 0;
  for (fs::directory_iterator entry(base, code), end;
       !code && entry != end && looked_at < entries_max; entry.increment(code)) {
    ++looked_at;
    remove_stale_socket_folder(entry->path());
  }
}

}  // namespace teson::job

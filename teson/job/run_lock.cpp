#include "teson/job/run_lock.h"

#include <cerrno>
#include <sstream>
#include <string>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/clock.h"
#include "teson/base/file.h"
#include "teson/base/host_name.h"

namespace teson::job {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t holder_bytes_max = 8192;

/// "pid 4711 on node0, in '…/runs/a'", as far as the file tells more than is plain.
std::string holder_of(int file, const fs::path& folder) {
  std::string text(holder_bytes_max, '\0');
  const ssize_t got = ::pread(file, text.data(), text.size(), 0);
  text.resize(got > 0 ? static_cast<std::size_t>(got) : 0);
  std::istringstream lines(text);
  std::string pid, host, run_dir;
  std::getline(lines, pid);
  std::getline(lines, host);
  std::getline(lines, run_dir);
  const bool is_pid = !pid.empty() && pid.find_first_not_of("0123456789") == std::string::npos;
  std::string holder = "pid " + (is_pid ? pid : "unknown");
  if (!host.empty() && host != host_name()) holder += " on " + host;
  if (!run_dir.empty() && run_dir != folder.string()) holder += fmt::format(", in '{}'", run_dir);
  return holder;
}

}  // namespace

Result<RunLock> RunLock::take(const fs::path& folder, std::string_view name,
                              const fs::path& run_dir, std::string_view advice) {
  const fs::path path = folder / name;
  RunLock lock;
  TESON_TRY(lock.file_, open_file(path, O_RDWR | O_CREAT));
  TESON_TRY(lock.folder_, open_file(folder, O_RDONLY | O_DIRECTORY));
  const auto in_use = [&] {
    return fail(ErrorKind::overloaded,
                fmt::format("'{}' is in use by a living run, {}; stop that one first, or {}",
                            folder.string(), holder_of(lock.file_.get(), folder), advice));
  };
  // The file can be removed under a living run; the folder cannot be locked on some network file
  // systems.
  const auto folder_free = try_lock(lock.folder_.get(), folder);
  if (folder_free && !*folder_free && read_file(path) != broken_lock_text) return in_use();
  const auto file_free = try_lock(lock.file_.get(), path);
  if (!file_free) {
    return fail(
        ErrorKind::invalid,
        fmt::format("file locks, which keep a second run out, do not work in '{}' ({}). Mount "
                    "it with locks (Lustre: -o flock; NFS: a running lock manager), or name a "
                    "folder on another file system",
                    folder.string(), file_free.error().message));
  }
  if (!*file_free) return in_use();
  if (::ftruncate(lock.file_.get(), 0) != 0) return fail_errno("write", path, errno);
  // The time tells holders apart that have the same pid and host name, as containers do.
  TESON_TRY_VOID(write_all(
      lock.file_.get(),
      fmt::format("{}\n{}\n{}\n{}\n", ::getpid(), host_name(), run_dir.string(), wall_ns()), path));
  return lock;
}

}  // namespace teson::job

#include "teson/job/run_folder.h"

#include <algorithm>
#include <cstdio>
#include <system_error>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/random.h"
#include "teson/base/url.h"
#include "teson/job/config_keys.h"
#include "teson/job/downloads.h"
#include "teson/job/private_folder.h"
#include "teson/job/socket_folder.h"

namespace teson::job {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t secret_digits = 64;
constexpr int previous_max = 10'000;
constexpr std::size_t path_bytes_max = 4096;
constexpr const char* admin_socket_name = "admin";
constexpr std::string_view checkpoints_lock = ".lock";

std::string name_of(const fs::path& path) {
  return path.filename().string();
}

bool is_previous(const fs::path& path) {
  return name_of(path).rfind("previous-", 0) == 0;
}

/// The names that stay in the folder when a run starts anew. training/records.py writes the new
/// run's corpus before it starts, and the launchers of `teson torchrun` may have been waiting.
bool stays(const RunPaths& paths, const fs::path& entry) {
  return entry == paths.lock() || is_previous(entry) || name_of(entry) == "dataset_records" ||
         name_of(entry) == downloads_folder || name_of(entry) == "waiting";
}

Result<std::vector<fs::path>> entries_of(const fs::path& dir) {
  std::error_code code;
  std::vector<fs::path> entries;
  for (fs::directory_iterator entry(dir, code), end; !code && entry != end; entry.increment(code)) {
    entries.push_back(entry->path());
  }
  if (code) return fail_errno("list folder", dir, code.value());
  return entries;
}

Result<void> move_aside(const RunPaths& paths) {
  TESON_TRY(const std::vector<fs::path> entries, entries_of(paths.dir));
  std::vector<fs::path> old;
  for (const fs::path& entry : entries) {
    if (!stays(paths, entry)) old.push_back(entry);
  }
  if (old.empty()) return {};
  for (int number = 1; number <= previous_max; ++number) {
    const fs::path target = paths.dir / fmt::format("previous-{}", number);
    if (::mkdir(target.c_str(), own_folder_mode()) != 0) {
      if (errno == EEXIST) continue;
      return fail_errno("make folder", target, errno);
    }
    for (const fs::path& entry : old) {
      if (std::rename(entry.c_str(), (target / entry.filename()).c_str()) != 0) {
        return fail_errno(fmt::format("move '{}' into '{}'", entry.string(), target.string()),
                          errno);
      }
    }
    return sync_folder(paths.dir);
  }
  return fail(ErrorKind::overloaded,
              fmt::format("'{}' already holds {} earlier runs (previous-N); delete some of them",
                          paths.dir.string(), previous_max));
}

Result<void> check_same_run(const RunPaths& paths, const Config& config) {
  const std::string ways =
      "; name another folder (--run-dir), or move the old run aside with --start-anew";
  const Result<Config> old = load_config(paths.config());
  if (!old) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' cannot be read, so the run in its folder cannot go on{}:\n{}",
                            paths.config().string(), ways, old.error().message));
  }
  const std::vector<ConfigDifference> differences = config_difference(*old, config);
  if (differences.empty()) return {};
  std::string text;
  for (const ConfigDifference& each : differences) {
    text += fmt::format("\n  {}: {} in the folder, {} now", each.key, each.left, each.right);
  }
  const auto may_change = [&config](const ConfigDifference& each) {
    return find_key(each.key)->amendable ||
           (each.key == "script.command" && !config.script.torchrun);
  };
  if (std::ranges::all_of(differences, may_change)) {
    text += fmt::format(
        "\nGive the folder's values to resume. To change them, give --accept-changes{}. To try "
        "them in a branch, give another --run-dir and --start-from '{}'",
        is_script(config) ? ", and --rewind STEP if the script has ended" : "", paths.dir.string());
  }
  return fail(ErrorKind::invalid,
              fmt::format("'{}' belongs to a run with another configuration{}:{}",
                          paths.dir.string(), ways, text));
}

Result<void> check_space(const fs::path& dir, std::uint64_t bytes_free_min) {
  struct statvfs info{};
  if (::statvfs(dir.c_str(), &info) != 0) return fail_errno("look at", dir, errno);
  const std::uint64_t free = std::uint64_t{info.f_bavail} * info.f_frsize;
  if (free >= bytes_free_min) return {};
  return fail(
      ErrorKind::failed,
      fmt::format("'{}' is on a disk with {} bytes left; expected at least {}: free some space, "
                  "or choose another folder with --run-dir",
                  dir.string(), free, bytes_free_min));
}

bool is_secret(std::string_view text) {
  return text.size() == secret_digits &&
         text.find_first_not_of("0123456789abcdef") == std::string_view::npos;
}

Result<std::string> make_secret(const fs::path& path, const std::string& given) {
  if (auto kept = read_secret(path); kept && (given.empty() || *kept == given)) return kept;
  std::string secret = given;
  for (int i = 0; i < 4 && given.empty(); ++i)
    secret += fmt::format("{:016x}", entropy64());
  const fs::path temporary = path.string() + ".new";
  ::unlink(temporary.c_str());
  {
    TESON_TRY(const Fd file, open_file(temporary, O_WRONLY | O_CREAT | O_EXCL, 0600));
    TESON_TRY_VOID(write_all(file.get(), secret, temporary));
  }
  if (std::rename(temporary.c_str(), path.c_str()) != 0) {
    return fail_errno(fmt::format("rename '{}' to '{}'", temporary.string(), path.string()), errno);
  }
  return secret;
}

}  // namespace

bool has_begun(const RunPaths& paths) {
  std::error_code code;
  if (fs::file_size(paths.metrics(), code) > 0 && !code) return true;
  // Hidden entries are the lock and what dead writers left.
  const auto checkpoints = entries_of(paths.checkpoints());
  return checkpoints && std::any_of(checkpoints->begin(), checkpoints->end(), [](const auto& path) {
           return !name_of(path).starts_with('.');
         });
}

fs::path RunFolder::admin_socket() const {
  return socket_folder() / admin_socket_name;
}

std::optional<fs::path> admin_socket(const RunPaths& paths) {
  const auto folder = read_file(paths.sockets_file(), path_bytes_max);
  if (!folder) return std::nullopt;
  return OwnedSocketFolder{*folder, {}}.sockets() / admin_socket_name;
}

fs::path RunPaths::worker_log(int replica) const {
  return logs() / fmt::format("worker-{}.log", replica);
}

Result<std::string> read_secret(const fs::path& path) {
  TESON_TRY(const Fd file, open_file(path, O_RDONLY));
  TESON_TRY(const auto info, stat_file(file.get(), path));
  if ((info.st_mode & 077) != 0) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' may be read by others (mode {:o}); expected mode 600",
                            path.string(), info.st_mode & 0777));
  }
  TESON_TRY(std::string secret, read_file(path, secret_digits));
  if (!is_secret(secret)) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}': expected {} hexadecimal digits", path.string(), secret_digits));
  }
  return secret;
}

RunFolder::SocketFolder::SocketFolder(SocketFolder&& other) noexcept
    : folder{std::exchange(other.folder.path, {}), std::move(other.folder.lock)} {}

RunFolder::SocketFolder::~SocketFolder() {
  if (!folder.path.empty()) remove_socket_folder(folder.path);
}

RunFolder::~RunFolder() {
  if (!sockets_.folder.path.empty()) ::unlink(paths_.sockets_file().c_str());
}

bool RunFolder::is_in_place() const {
  struct stat held{}, there{};
  if (::fstat(lock_.folder(), &held) != 0) return true;
  if (::stat(paths_.dir.c_str(), &there) != 0) return errno != ENOENT && errno != ENOTDIR;
  return held.st_ino == there.st_ino && held.st_dev == there.st_dev;
}

// They may lie elsewhere, where another run could write too.
Result<void> RunFolder::lock_checkpoints(const Config& config) {
  const fs::path named = config.checkpoint.dir;
  const fs::path dir = named.empty() || is_url(named) ? paths_.checkpoints() : named;
  checkpoints_lock_ = RunLock();
  TESON_TRY_VOID(make_own_folder(dir));
  std::error_code code;
  if (fs::equivalent(dir, paths_.dir, code)) return {};
  TESON_TRY(checkpoints_lock_, RunLock::take(dir, checkpoints_lock, paths_.dir,
                                             "give each run a checkpoint.dir of its own"));
  return {};
}

Result<void> RunFolder::settle(const Config& config, const RunFolderOptions& options) {
  std::error_code code;
  if (options.start_anew) {
    // Only what nobody else uses is moved.
    if (fs::exists(paths_.checkpoints(), code)) TESON_TRY_VOID(lock_checkpoints(config));
    TESON_TRY_VOID(move_aside(paths_));
  }
  TESON_TRY_VOID(lock_checkpoints(config));
  if (fs::exists(paths_.config(), code)) {
    const auto same = check_same_run(paths_, config);
    existed_ = same.has_value();
    // A run that was refused before its first step, for its corpus perhaps, binds nobody.
    if (!same && has_begun(paths_)) return same;
    if (!same) fs::remove_all(paths_.faults(), code);
  }
  TESON_TRY_VOID(check_space(paths_.dir, options.bytes_free_min));
  for (const fs::path& folder : {paths_.checkpoints(), paths_.logs(), paths_.faults()}) {
    TESON_TRY_VOID(make_own_folder(folder));
  }
  TESON_TRY(secret_, make_secret(paths_.secret(), options.secret));
  return write_file_atomic(paths_.config(), to_toml(config));
}

Result<void> RunFolder::make_sockets(const fs::path& base) {
  if (const auto old = read_file(paths_.sockets_file(), path_bytes_max))
    remove_stale_socket_folder(*old);
  TESON_TRY(const fs::path chosen, socket_base(base));
  remove_stale_socket_folders(chosen);
  TESON_TRY(auto made, make_socket_folder(chosen));
  sockets_.folder = std::move(made);
  return write_file_atomic(paths_.sockets_file(), sockets_.folder.path.string());
}

Result<RunFolder> RunFolder::open(const fs::path& dir, const Config& config,
                                  const RunFolderOptions& options) {
  if (!options.secret.empty() && !is_secret(options.secret)) {
    return fail(ErrorKind::invalid,
                fmt::format("the run's secret: expected {} hexadecimal digits, as `openssl rand "
                            "-hex {}` prints them, found a text of {} bytes",
                            secret_digits, secret_digits / 2, options.secret.size()));
  }
  TESON_TRY_VOID(make_own_folder(dir));
  std::error_code code;
  RunFolder folder;
  folder.paths_.dir = fs::absolute(dir, code);
  if (code) return fail_errno("find folder", dir, code.value());
  // Looked at before anything is written, so that a wrong folder stays as it is.
  TESON_TRY(const std::vector<fs::path> entries, entries_of(folder.paths_.dir));
  bool foreign = false, ours = false;
  for (const fs::path& entry : entries) {
    // Many a project has a config.toml of its own.
    ours = ours || entry == folder.paths_.lock() || entry == folder.paths_.events() ||
           (entry == folder.paths_.config() && load_config(entry).has_value());
    // `teson prepare` may have been here first.
    const bool is_prepared = name_of(entry) == "data" && fs::exists(entry / "prepare.lock", code);
    // So has a replicated actor's front.
    const bool is_journal = name_of(entry) == "journal" && fs::exists(entry / "job_lock", code);
    foreign = foreign || (!stays(folder.paths_, entry) && !is_prepared && !is_journal);
  }
  if (foreign && !ours) {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' is not empty and not the folder of a run; name another one (--run-dir)",
                    folder.paths_.dir.string()));
  }
  TESON_TRY(folder.lock_, RunLock::take(folder.paths_.dir, name_of(folder.paths_.lock()),
                                        folder.paths_.dir, "name another folder (--run-dir)"));
  // The folder may be older than this run, or the user may have made it.
  close_to_others(folder.paths_.dir);
  TESON_TRY_VOID(folder.settle(config, options));
  TESON_TRY_VOID(folder.make_sockets(options.socket_base));
  return folder;
}

}  // namespace teson::job

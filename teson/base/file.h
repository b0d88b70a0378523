#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>

#include <sys/stat.h>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson {

/// Opens a regular file with O_CLOEXEC, or with O_DIRECTORY a folder; the error names the path.
/// Anything else in its place is `invalid`, and never waited for.
Result<Fd> open_file(const std::filesystem::path& path, int flags, unsigned mode = 0644);

/// What fstat(2) says of an open file.
Result<struct stat> stat_file(int fd, const std::filesystem::path& path_for_errors);

/// The whole file. Refuses one larger than `bytes_max` (invalid), so that a wrong path cannot fill
/// the memory.
Result<std::string> read_file(const std::filesystem::path& path,
                              std::size_t bytes_max = 1ULL << 30);

/// The same for a pipe, to its end: waits for who writes it.
Result<std::string> read_pipe(const std::filesystem::path& path,
                              std::size_t bytes_max = 1ULL << 30);

/// Writes all of `data` at the descriptor's position, over short writes and interrupts.
Result<void> write_all(int fd, std::string_view data, const std::filesystem::path& path_for_errors);

/// Makes durable what was written to a file.
Result<void> sync_file(int fd, const std::filesystem::path& path_for_errors);

/// Replaces `path` in one step: a temporary file beside it, fsync, rename, fsync of the folder. A
/// reader sees the old contents or the new ones; a crash leaves one or the other. On failure the
/// temporary file is removed.
Result<void> write_file_atomic(const std::filesystem::path& path, std::string_view data);

/// Makes a folder's entries durable.
Result<void> sync_folder(const std::filesystem::path& folder);

/// mkdir -p, with an error that names the part that could not be made.
Result<void> make_folders(const std::filesystem::path& path);

enum class Lock : std::uint8_t { exclusive, shared };

/// Takes an advisory lock (flock) on an open file or folder, without waiting: false while another
/// holds it, in this process or elsewhere. It goes with the descriptor, however the process ends.
Result<bool> try_lock(int fd, const std::filesystem::path& path_for_errors,
                      Lock lock = Lock::exclusive);

}  // namespace teson

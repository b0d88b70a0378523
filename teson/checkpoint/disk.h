#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::checkpoint {

/// Where checkpoints are stored. Each kind of system call that changes a disk has its own function,
/// so that a test can fail any of them or end the process before and after each. The functions that
/// are not pure use the local file system by default. Threads: any.
class Disk {
 public:
  struct Traits {
    bool has_folders = true;       ///< if not, its manifest publishes a checkpoint, not a rename
    bool verifies_writes = false;  ///< by the end of sync_folder, so that files are not read back
    std::uint64_t file_bytes_max = UINT64_MAX;
  };

  /// A file that is open for reading.
  struct Source {
    std::uint64_t size = 0;
    bool is_remote = false;  ///< each read costs a round trip
    /// Returns how many bytes it has read, which are fewer only at the end of the file.
    std::function<Result<std::size_t>(std::uint64_t offset, std::span<std::byte> into)> read;
  };

  virtual ~Disk() = default;
  virtual Traits traits() const { return {}; }
  /// Bytes an unprivileged process can still write in the file system of `folder`.
  virtual Result<std::uint64_t> free_bytes(const std::filesystem::path& folder) = 0;
  /// A folder that must not exist yet; its parent must.
  virtual Result<void> make_folder(const std::filesystem::path& path) = 0;
  /// A file for writing that must not exist yet.
  virtual Result<Fd> create(const std::filesystem::path& path) = 0;
  /// All of `bytes`, at the descriptor's position.
  virtual Result<void> write(int fd, std::span<const std::byte> bytes,
                             const std::filesystem::path& path_for_errors) = 0;
  virtual Result<void> sync(int fd, const std::filesystem::path& path_for_errors) = 0;
  virtual Result<void> sync_folder(const std::filesystem::path& path) = 0;
  virtual Result<void> rename(const std::filesystem::path& from,
                              const std::filesystem::path& to) = 0;
  /// A file, or an empty folder. One that is already gone is no error.
  virtual Result<void> remove(const std::filesystem::path& path) = 0;

  /// Makes an empty file. It is no error if another writer has made it, or has removed its folder.
  virtual Result<void> touch(const std::filesystem::path& path);
  /// Removes a checkpoint, which readers see whole or not at all. False if another was quicker.
  virtual Result<bool> discard(const std::filesystem::path& path);
  /// Makes or replaces a small file, atomically.
  virtual Result<void> replace(const std::filesystem::path& path, std::string_view text);

  /// The names in a folder, with the sizes of files. A folder that does not exist is empty.
  virtual Result<std::map<std::string, std::uint64_t>> list(const std::filesystem::path& folder);
  virtual Result<bool> contains(const std::filesystem::path& path);
  /// The result has no `read` if the file is missing.
  virtual Result<Source> open(const std::filesystem::path& path);
};

/// The machine's own.
class SystemDisk : public Disk {
 public:
  Result<std::uint64_t> free_bytes(const std::filesystem::path& folder) override;
  Result<void> make_folder(const std::filesystem::path& path) override;
  Result<Fd> create(const std::filesystem::path& path) override;
  Result<void> write(int fd, std::span<const std::byte> bytes,
                     const std::filesystem::path& path_for_errors) override;
  Result<void> sync(int fd, const std::filesystem::path& path_for_errors) override;
  Result<void> sync_folder(const std::filesystem::path& path) override;
  Result<void> rename(const std::filesystem::path& from, const std::filesystem::path& to) override;
  Result<void> remove(const std::filesystem::path& path) override;
};

}  // namespace teson::checkpoint

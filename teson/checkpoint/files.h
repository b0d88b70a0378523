#pragma once

// Files that may be local or in a bucket, for paths that may be URLs.

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <map>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/checkpoint/disk.h"

namespace teson::checkpoint {

/// The names in a folder, with the sizes of files. A folder that does not exist is empty.
Result<std::map<std::string, std::uint64_t>> list_folder(const std::filesystem::path& folder);

/// A file of a checkpoint, open for reading. One thread.
class InputFile {
 public:
  /// `invalid` if it is missing, which is damage. That it cannot be opened is not.
  static Result<InputFile> open(const std::filesystem::path& path);
  const std::filesystem::path& path() const { return path_; }
  std::uint64_t size() const { return source_.size; }
  /// Whether each read costs a round trip to a bucket.
  bool is_remote() const { return source_.is_remote; }
  /// Fills all of `into`; `invalid` if the file is too short.
  Result<void> read(std::uint64_t offset, std::span<std::byte> into) const;

 private:
  std::filesystem::path path_;
  Disk::Source source_;
};

/// All of an InputFile; `invalid` if it is larger than `bytes_max`.
Result<std::string> read_text(const std::filesystem::path& path, std::size_t bytes_max);
/// Makes or replaces a small file, atomically.
Result<void> write_text(const std::filesystem::path& path, std::string_view text);
/// Whether a file is there. A bucket that cannot be asked is an error.
Result<bool> is_present(const std::filesystem::path& path);

}  // namespace teson::checkpoint

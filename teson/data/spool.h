#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/data/corpus.h"

namespace teson::data {

/// Documents on the way from the sources to the shards, in a file. So the sources are read once and
/// cannot change between two passes. One thread.
class Spool {
 public:
  /// A new one, in place of what is there.
  static Result<Spool> make(const std::filesystem::path& path);
  /// One that was finished, of so many bytes. `invalid` if it has another size.
  static Result<Spool> open(const std::filesystem::path& path, std::uint64_t bytes);
  struct Document {
    std::string_view bytes;  ///< at most UINT32_MAX (checked)
    std::uint32_t part;      ///< Source::part
    bool is_tokens;          ///< see TakeDocument
    RecordPlace place;
  };
  static constexpr std::size_t head_bytes = 24;  ///< that the file has before each document
  Result<void> append(const Document& document);
  /// Everything is on the disk. Returns the bytes of the file.
  Result<std::uint64_t> finish();
  /// Every document in order. An error of `take` ends the pass and is returned.
  Result<void> for_each(const std::function<Result<void>(const Document&)>& take);

 private:
  Spool(Fd file, std::filesystem::path path) : file_(std::move(file)), path_(std::move(path)) {}
  Result<void> flush();

  Fd file_;
  std::filesystem::path path_;
  std::string buffer_;
  std::uint64_t written_ = 0;
};

}  // namespace teson::data

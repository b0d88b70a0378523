#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/data/byte_reader.h"

namespace teson::data {

inline constexpr std::string_view byte_order_mark = "\xEF\xBB\xBF";  ///< of UTF-8

/// Whether it begins with a byte order mark of UTF-16.
bool starts_like_utf16(std::string_view text);

/// "\r\n" and "\r" become "\n".
void normalise_line_ends(std::string& text);

/// Without ASCII white space at either end.
std::string_view strip(std::string_view text);

/// Reads a text file in pieces of about 256 KiB: checks that it is UTF-8 without NUL bytes, drops a
/// byte order mark, and on request turns line ends into "\n". A piece may end anywhere between two
/// characters. One thread.
class TextReader {
 public:
  static Result<TextReader> open(const std::string& path, bool normalise);
  /// The next piece, valid until the next call; empty at the end of the file.
  Result<std::string_view> next();
  /// See ByteReader, once next() was empty.
  std::string sha256() { return file_.sha256(); }
  std::uint64_t bytes_read() const { return offset_; }

 private:
  TextReader(std::string path, bool normalise, ByteReader file)
      : path_(std::move(path)), normalise_(normalise), file_(std::move(file)) {}
  std::optional<Error> check(std::string_view fresh, bool at_end, std::size_t& valid) const;

  std::string path_;
  bool normalise_;
  ByteReader file_;
  std::uint64_t offset_ = 0;  ///< bytes of text read
  std::string
      raw_;  ///< read, not yet handed out: at most an incomplete character or a "\r" is kept
  std::string piece_;
};

}  // namespace teson::data

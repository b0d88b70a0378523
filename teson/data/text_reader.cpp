#include "teson/data/text_reader.h"

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/utf8.h"

namespace teson::data {

bool starts_like_utf16(std::string_view text) {
  return text.starts_with("\xFF\xFE") || text.starts_with("\xFE\xFF");
}

void normalise_line_ends(std::string& text) {
  if (!contains(text, '\r')) return;
  std::size_t to = 0;
  for (std::size_t from = 0; from < text.size(); ++from) {
    if (text[from] == '\r') {
      if (from + 1 < text.size() && text[from + 1] == '\n') continue;
      text[to++] = '\n';
    } else {
      text[to++] = text[from];
    }
  }
  text.resize(to);
}

std::string_view strip(std::string_view text) {
  constexpr std::string_view space = " \t\n\v\f\r";
  const std::size_t first = text.find_first_not_of(space);
  if (first == std::string_view::npos) return {};
  return text.substr(first, text.find_last_not_of(space) - first + 1);
}

Result<TextReader> TextReader::open(const std::string& path, bool normalise) {
  TESON_TRY(ByteReader file, ByteReader::open(path));
  return TextReader(path, normalise, std::move(file));
}

std::optional<Error> TextReader::check(std::string_view fresh, bool at_end,
                                       std::size_t& valid) const {
  const std::uint64_t begin = offset_ - fresh.size();
  if (begin == 0 && starts_like_utf16(fresh)) {
    return Error{
        ErrorKind::invalid,
        fmt::format("'{}' is UTF-16, expected UTF-8: convert it (iconv -f UTF-16 -t UTF-8)",
                    path_)};
  }
  if (const std::size_t nul = fresh.find('\0'); nul != std::string_view::npos) {
    return Error{
        ErrorKind::invalid,
        fmt::format("'{}' is not a text file: a NUL byte at offset {}; take it out of the corpus",
                    path_, begin + nul)};
  }
  valid = valid_utf8_prefix(fresh);
  if (valid == fresh.size() || (!at_end && is_incomplete_utf8(fresh.substr(valid))))
    return std::nullopt;
  return Error{ErrorKind::invalid,
               fmt::format("'{}' is not UTF-8: byte 0x{:02x} at offset {} begins no valid "
                           "character; save it as UTF-8, convert it from its own encoding (iconv "
                           "-f ENCODING -t UTF-8), or take it out of the corpus",
                           path_, static_cast<unsigned char>(fresh[valid]), begin + valid)};
}

Result<std::string_view> TextReader::next() {
  while (true) {
    TESON_TRY(const std::size_t got, file_.read(raw_));
    const bool at_start = offset_ == 0;
    offset_ += got;
    std::size_t valid = 0;
    if (auto error = check(raw_, got == 0, valid)) return fail(std::move(*error));
    // A "\r" whose "\n" may come with the next piece.
    if (normalise_ && got != 0 && valid > 0 && raw_[valid - 1] == '\r') --valid;
    const bool marked = at_start && std::string_view(raw_).starts_with(byte_order_mark);
    const std::size_t skip = marked ? byte_order_mark.size() : 0;
    piece_.assign(raw_, skip, valid - skip);
    raw_.erase(0, valid);
    if (normalise_) normalise_line_ends(piece_);
    if (!piece_.empty() || got == 0) return std::string_view(piece_);
  }
}

}  // namespace teson::data

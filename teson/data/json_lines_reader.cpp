#include "teson/data/json_lines_reader.h"

#include <algorithm>
#include <memory>
#include <vector>

#include <fmt/format.h>

#include "teson/base/lines.h"
#include "teson/data/json_lines.h"

namespace teson::data {
namespace {

Failure too_long(const std::string& path, std::uint64_t line, const CorpusOptions& options) {
  return fail(ErrorKind::invalid,
              "'{}' line {}: longer than the {} bytes allowed; "
              "split its document over several lines",
              path, line, options.json_line_bytes_max);
}

// Whole lines for one thread to parse.
struct Chunk {
  std::string path, lines;
  std::uint64_t line = 1;  // the number of the first; afterwards, of the one that ended parsing
  std::vector<std::pair<std::string, std::uint64_t>> texts;  // with their lines
  Result<bool> is_all_text = true;

  Result<bool> parse(const CorpusOptions& options) {
    for (std::string_view rest = lines; !rest.empty(); ++line) {
      const std::string_view json = take_line(rest);
      if (json.size() > options.json_line_bytes_max) return too_long(path, line, options);
      if (strip(json).empty()) continue;
      auto text = text_of_json_line(json, options.json_field);
      if (!text) return fail(text.error().in(fmt::format("'{}' line {}", path, line)));
      if (!*text) return false;
      normalise_line_ends(**text);
      texts.emplace_back(std::move(**text), line);
    }
    return true;
  }
};

}  // namespace

Result<std::optional<std::uint64_t>> read_text_lines(TextReader& reader, const std::string& path,
                                                     const CorpusOptions& options,
                                                     OrderedWork& work, const TakeLine& take) {
  std::optional<std::uint64_t> other;
  std::uint64_t first = 1;  // the number of the first line that is not handed on yet
  const auto hand_on = [&](std::string whole_lines) {
    const auto chunk = std::make_shared<Chunk>(Chunk{path, std::move(whole_lines), first});
    first += static_cast<std::uint64_t>(std::ranges::count(chunk->lines, '\n'));
    const auto parse = [chunk, &options](std::size_t) {
      chunk->is_all_text = chunk->parse(options);
      return Result<void>{};
    };
    return work.add(parse, [chunk, &other, &take]() -> Result<void> {
      if (other) return {};
      TESON_TRY(const bool is_all_text, chunk->is_all_text);
      for (const auto& [text, line] : chunk->texts)
        TESON_TRY_VOID(take(text, line));
      if (!is_all_text) other = chunk->line;
      return {};
    });
  };
  std::string lines;
  Result<void> read;
  while (read && !other) {
    const auto piece = reader.next();
    if (!piece) {
      read = fail(piece.error().kind, "{} (after line {})", piece.error().message, first - 1);
    } else if (piece->empty()) {
      TESON_TRY_VOID(hand_on(std::exchange(lines, {})));
      break;
    } else if (const std::size_t end = piece->rfind('\n'); end != std::string_view::npos) {
      lines += piece->substr(0, end + 1);
      TESON_TRY_VOID(hand_on(std::exchange(lines, piece->substr(end + 1))));
    } else if ((lines += *piece).size() > options.json_line_bytes_max) {
      read = too_long(path, first, options);
    }
  }
  TESON_TRY_VOID(work.finish());  // a bad line before the end of reading comes first
  if (!other) TESON_TRY_VOID(read);
  return other;
}

}  // namespace teson::data

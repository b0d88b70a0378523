#include "teson/reliability/internal/table.h"

#include <algorithm>
#include <cctype>
#include <optional>
#include <utility>

#include <boost/locale/encoding_utf.hpp>
#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/console/terminal_text.h"

namespace teson::reliability {
namespace {

using Cells = std::vector<std::string>;

std::string trim(std::string_view text) {
  constexpr std::string_view padding = " \t\"";
  text.remove_prefix(std::min(text.find_first_not_of(padding), text.size()));
  return std::string(text.substr(0, text.find_last_not_of(padding) + 1));
}

std::string from_utf16(std::string_view bytes) {
  const std::size_t high = bytes[0] == '\xFF' ? 1 : 0;
  std::u16string units;
  for (std::size_t i = 2; i + 1 < bytes.size(); i += 2) {
    units += static_cast<char16_t>(static_cast<unsigned char>(bytes[i + high]) << 8 |
                                   static_cast<unsigned char>(bytes[i + 1 - high]));
  }
  return boost::locale::conv::utf_to_utf<char>(units);
}

// A quote that is not closed at the end of a cell is an ordinary character, so that a stray one
// cannot swallow the rows below it.
std::size_t cell_length(std::string_view text, char separator) {
  const std::string ends{separator, '\n'};
  const std::size_t open = text.find_first_not_of(' ');
  if (open != std::string_view::npos && text[open] == '"') {
    std::size_t close = text.find('"', open + 1);
    while (close != std::string_view::npos && text.substr(close).starts_with("\"\""))
      close = text.find('"', close + 2);
    if (close != std::string_view::npos) {
      const std::size_t end = std::min(text.find_first_not_of(' ', close + 1), text.size());
      if (end == text.size() || contains(ends, text[end])) return end;
    }
  }
  return std::min(text.find_first_of(ends), text.size());
}

Cells take_cells(std::string_view& text, char separator) {
  Cells cells;
  for (bool more = true; more;) {
    const std::size_t length = cell_length(text, separator);
    cells.push_back(trim(text.substr(0, length)));
    more = length < text.size() && text[length] == separator;
    text.remove_prefix(std::min(length + 1, text.size()));
  }
  return cells;
}

Cells take_row(std::string_view& text, char separator) {
  Cells cells = take_cells(text, separator);
  if (cells.size() > 1) return cells;
  // A spreadsheet quotes the whole row if it was imported into a single column.
  std::string_view whole = cells[0];
  return take_cells(whole, separator);
}

std::vector<std::size_t> word_starts(std::string_view line) {
  std::vector<std::size_t> starts;
  for (std::size_t i = 0; i < line.size(); ++i) {
    if (line[i] != ' ' && (i == 0 || line[i - 1] == ' ')) starts.push_back(i);
  }
  return starts;
}

// sacctmgr underlines each column; `sinfo -R` aligns the cells with the column names.
std::optional<std::vector<std::size_t>> fixed_columns(std::string_view text) {
  while (!text.empty()) {
    const std::string_view line = take_line(text);
    if ((contains(line, "- -") && line.find_first_not_of("- ") == std::string_view::npos) ||
        (contains(line, "TIMESTAMP") && contains(line, "NODELIST")))
      return word_starts(line);
  }
  return std::nullopt;
}

Cells cut_at(std::string_view line, const std::vector<std::size_t>& starts) {
  Cells cells;
  for (std::size_t i = 0; i < starts.size() && starts[i] < line.size(); ++i) {
    const std::size_t end = i + 1 < starts.size() ? starts[i + 1] : line.size();
    cells.push_back(trim(line.substr(starts[i], end - starts[i])));
  }
  return cells;
}

// A date, its time of day and its time zone stay in one cell.
Cells split_words(std::string_view line) {
  Cells cells;
  for (const std::string& word : cut_at(line, word_starts(line))) {
    const std::string name = fold_name(word);
    const bool zone =
        word.find_first_of("+-") == 0 || word == "UTC" || (word.size() <= 4 && word.ends_with('T'));
    if (!cells.empty() &&
        (!contains(cells.back(), ':')
             ? word.find(':') <= 2 &&
                   cells.back().find_first_not_of("0123456789-/.") == std::string_view::npos
             : zone || name == "am" || name == "pm")) {
      cells.back() += " " + word;
    } else {
      cells.push_back(word);
    }
  }
  return cells;
}

}  // namespace

Result<std::string> decode_table(std::string_view bytes) {
  if (bytes.starts_with("PK\x03\x04") || bytes.starts_with("\xD0\xCF\x11\xE0"))
    return fail(ErrorKind::invalid, "expected a text table, found a workbook: save it as CSV");
  const bool utf16 = bytes.starts_with("\xFF\xFE") || bytes.starts_with("\xFE\xFF");
  const std::string source = utf16 ? from_utf16(bytes) : std::string(bytes);
  constexpr std::pair<std::string_view, std::string_view> replacements[] = {
      {"\r\n", "\n"}, {"\r", "\n"}, {"\uFEFF", ""}, {"\u00A0", " "}, {"\u202F", " "}};
  std::string text;
  for (std::string_view rest = source; !rest.empty();) {
    const auto* found = std::ranges::find_if(
        replacements, [&](const auto& pair) { return rest.starts_with(pair.first); });
    const bool replaced = found != std::end(replacements);
    text += replaced ? found->second : rest.substr(0, 1);
    rest.remove_prefix(replaced ? found->first.size() : 1);
  }
  if (const auto first = text.find_first_not_of("[ \t\n");
      first != std::string_view::npos && text[first] == '{')
    return fail(ErrorKind::invalid, "expected a text table, found JSON: convert it to CSV");
  return text;
}

std::vector<Row> split_table(std::string_view text, char separator) {
  const auto fixed = separator == ' ' ? fixed_columns(text) : std::nullopt;
  std::vector<Row> rows;
  for (int line = 1; !text.empty();) {
    const char* const begin = text.data();
    Row row{line, separator != ' ' ? take_row(text, separator)
                  : fixed          ? cut_at(take_line(text), *fixed)
                                   : split_words(take_line(text))};
    const std::string_view source(begin, text.data());
    line += static_cast<int>(std::ranges::count(source, '\n'));
    while (!row.cells.empty() && row.cells.back().empty())
      row.cells.pop_back();
    const bool decoration = source.starts_with("# ") || source.starts_with("```") ||
                            source.find_first_not_of("-=+|: \n") == std::string_view::npos;
    if (!row.cells.empty() && !decoration) rows.push_back(std::move(row));
  }
  return rows;
}

std::string fold_name(std::string_view text) {
  std::string name;
  for (const unsigned char letter : text) {
    if (std::isalnum(letter) != 0) name += static_cast<char>(std::tolower(letter));
  }
  return name;
}

std::string excerpt(std::string_view text) {
  return fmt::format("\"{}\"", console::truncate_to_width(console::printable(text), 60));
}

Failure fail_at(int line, std::string_view message) {
  return fail(ErrorKind::invalid, fmt::format("line {}: {}", line, message));
}

}  // namespace teson::reliability

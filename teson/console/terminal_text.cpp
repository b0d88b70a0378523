#include "teson/console/terminal_text.h"

#include <algorithm>

#include <utf8proc.h>

#include "teson/base/utf8.h"

namespace teson::console {
namespace {

std::size_t width_of(const Utf8Character& character) {
  if (character.code < 0xA0) return 1;  // printable() shows a control as a space
  return static_cast<std::size_t>(
      utf8proc_charwidth(static_cast<utf8proc_int32_t>(character.code)));
}

}  // namespace

std::size_t display_width(std::string_view text) {
  std::size_t columns = 0;
  while (!text.empty()) {
    const Utf8Character character = first_character(text);
    columns += width_of(character);
    text.remove_prefix(character.bytes);
  }
  return columns;
}

std::string truncate_to_width(std::string_view text, std::size_t columns) {
  if (display_width(text) <= columns) return std::string(text);
  if (columns == 0) return {};
  std::size_t used = 0, bytes = 0;
  while (bytes < text.size()) {
    const Utf8Character character = first_character(text.substr(bytes));
    if (used + width_of(character) > columns - 1) break;
    used += width_of(character);
    bytes += character.bytes;
  }
  return std::string(text.substr(0, bytes)) + "…";
}

std::string pad_right(std::string_view text, std::size_t columns) {
  const std::size_t width = display_width(text);
  return std::string(text) + std::string(columns > width ? columns - width : 0, ' ');
}

std::string pad_left(std::string_view text, std::size_t columns) {
  const std::size_t width = display_width(text);
  return std::string(columns > width ? columns - width : 0, ' ') + std::string(text);
}

std::string format_table(const std::vector<std::vector<std::string>>& rows, std::size_t left) {
  std::vector<std::size_t> widths(rows.front().size(), 0);
  for (const auto& row : rows) {
    for (std::size_t i = 0; i < row.size(); ++i)
      widths[i] = std::max(widths[i], display_width(row[i]));
  }
  std::string text;
  for (const auto& row : rows) {
    std::string line = " ";
    for (std::size_t i = 0; i < row.size(); ++i) {
      line += " " + (i < left ? pad_right(row[i], widths[i]) : pad_left(row[i], widths[i])) + " ";
    }
    line.erase(line.find_last_not_of(' ') + 1);
    text += line + "\n";
  }
  return text;
}

std::string printable(std::string_view text) {
  std::string out;
  out.reserve(text.size());
  while (!text.empty()) {
    const Utf8Character character = first_character(text);
    const bool control = character.code < 0x20 || (character.code >= 0x7f && character.code < 0xa0);
    if (!character.valid) {
      out += '?';
    } else if (control) {
      out += ' ';
    } else {
      out += text.substr(0, character.bytes);
    }
    text.remove_prefix(character.bytes);
  }
  return out;
}

std::string ShownText::add(std::string_view bytes) {
  waiting_ += bytes;
  return take(false);
}

std::string ShownText::finish() {
  return take(true);
}

std::string ShownText::take(bool at_end) {
  std::string out;
  std::string_view text = waiting_;
  while (!text.empty() && (at_end || !is_incomplete_utf8(text))) {
    const auto [bytes, code, valid] = first_character(text);
    if (!valid || (code >= 0x80 && code < 0xA0)) {
      out += "\uFFFD";
    } else if (code == 0x7F) {
      out += "\u2421";
    } else if (code < 0x20 && code != '\n' && code != '\t') {
      out += {'\xE2', '\x90', static_cast<char>(0x80 + code)};  // U+2400 and on
    } else {
      out += text.substr(0, bytes);
    }
    text.remove_prefix(bytes);
  }
  waiting_ = std::string(text);
  return out;
}

}  // namespace teson::console

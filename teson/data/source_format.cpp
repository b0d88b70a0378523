#include "teson/data/source_format.h"

#include <algorithm>
#include <array>

#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/data/byte_reader.h"
#include "teson/data/text_reader.h"

namespace teson::data {
namespace {

constexpr std::size_t head_bytes = 64 << 10;
// Those of python/teson/training/prepare/forms.py.
constexpr std::array<std::string_view, 8> conversation_fields = {
    "messages", "conversations", "conversation", "output",
    "response", "completion",    "solution",     "answer"};

Result<std::string> read_head(const Source& source) {
  TESON_TRY(ByteReader file, ByteReader::open(source.path));
  std::string head;
  for (std::size_t got = 1; got > 0 && head.size() < head_bytes;) {
    TESON_TRY(got, file.read(head));
  }
  head.resize(std::min(head.size(), head_bytes));
  return head;
}

// Without a byte order mark and white space at the ends. Of UTF-16, the ASCII part is readable.
std::string text_of(std::string head) {
  if (head.starts_with(byte_order_mark)) head.erase(0, byte_order_mark.size());
  if (starts_like_utf16(head)) std::erase(head.erase(0, 2), '\0');
  return std::string(strip(head));
}

// Whether it begins like `{"name":`, perhaps inside arrays, or is an array of strings.
bool begins_like_json(std::string_view text, bool is_whole) {
  const std::size_t first = text.find_first_not_of("[ \t\r\n");
  if (first == std::string_view::npos) return false;
  if (first > 0 && text[first] == '"') {
    if (is_whole) return nlohmann::json::accept(text);
    const std::size_t last = text.rfind("\",");
    return nlohmann::json::accept(std::string(text.substr(0, last)) + "\"]");
  }
  const std::string_view members = strip(text.substr(first + 1));
  if (text[first] != '{' || !members.starts_with('"')) return false;
  const std::size_t end = members.find('"', 1);
  return end != std::string_view::npos && strip(members.substr(end + 1)).starts_with(':');
}

bool is_document_field(std::string_view name, const CorpusOptions& options) {
  return is_conversation_field(name) || lower_case(name) == "text" ||
         lower_case(name) ==
             lower_case(strip(
                 std::string_view(options.json_field).substr(0, options.json_field.find("->"))));
}

// Two or more bare names with one delimiter and no spaces between them, unlike a line of prose.
bool is_table_header(std::string_view line, const CorpusOptions& options) {
  const std::size_t first = line.find_first_of(",;\t|");
  if (first == std::string_view::npos) return false;
  const char delimiter = line[first];
  bool is_known = false;
  while (true) {
    const std::size_t end = line.find(delimiter);
    std::string name(line.substr(0, end));
    std::erase(name, '"');
    if (name.starts_with(' ') || std::ranges::count(name, ' ') > 2) return false;
    is_known = is_known || is_document_field(name, options);
    if (end == std::string_view::npos) return is_known && !name.empty();
    line.remove_prefix(end + 1);
  }
}

// Whether each line holds one object. A first line that outgrows the head is taken for one.
bool is_json_lines(std::string_view text, bool is_whole) {
  if (!text.empty() && !text.starts_with('{')) return false;
  const std::string_view line = strip(take_line(text));
  return line.empty() || line.ends_with('}') || (text.empty() && !is_whole);
}

// Prose after a header in JSON, as static site generators write it.
bool has_front_matter(std::string_view text) {
  std::size_t end = text.find('\n');
  if (!strip(text.substr(0, end)).ends_with('}'))
    end = text.find('\n', std::min(text.find("\n}"), text.size()) + 1);
  const std::string_view rest = strip(text.substr(std::min(end, text.size())));
  return text.starts_with('{') && !rest.empty() && rest.find_first_of("{[") != 0;
}

// Short names in the first line, and at least as many delimiters in each of the next ones.
bool looks_like_table(std::string_view text, char delimiter) {
  const std::string_view header = take_line(text);
  const auto count = std::ranges::count(header, delimiter);
  if (count == 0 || std::ranges::count(header, ' ') > count || header.ends_with(delimiter))
    return false;
  for (int row = 0; row < 3; ++row) {
    if (std::ranges::count(take_line(text), delimiter) < count) return false;
  }
  return true;
}

}  // namespace

std::string lower_case(std::string_view text) {
  std::string lower(text);
  for (char& letter : lower)
    letter = letter >= 'A' && letter <= 'Z' ? static_cast<char>(letter - 'A' + 'a') : letter;
  return lower;
}

std::string extension_of(const std::filesystem::path& path) {
  const std::string last = lower_case(path.extension().string());
  const bool compressed = last == ".gz" || last == ".zst" || last == ".zstd";
  return compressed ? lower_case(path.stem().extension().string()) : last;
}

bool is_usual_field(std::string_view name) {
  return name == "text" || name == "messages" || name == "conversations" || name == "conversation";
}

bool is_conversation_field(std::string_view name) {
  return contains(conversation_fields, lower_case(name));
}

Result<SourceKind> recognise(const Source& source, const CorpusOptions& options) {
  if (source.path == builtin_tiny) return SourceKind::text;
  const auto refuse = [&](std::string_view what) {
    return fail(ErrorKind::invalid, "'{}' is {}", source.path, what);
  };
  TESON_TRY(const std::string head, read_head(source));
  const std::string extension = extension_of(source.path), text = text_of(head);
  const bool is_binary = contains(head, '\0'), is_whole = head.size() < head_bytes;
  if (head.starts_with("version https://git-lfs."))
    return refuse("a Git LFS pointer, not the data itself; run `git lfs pull`");
  if (head.starts_with("\x93NUMPY"))
    return refuse("a NumPy array; write its tokens to a .bin file with ndarray.tofile");
  if (head.starts_with("PK\x03\x04") || head.starts_with("\xFD\x37zXZ") ||
      (head.starts_with("BZh") && head.find("1AY&SY") == 4))
    return refuse("a workbook or a zip, xz or bzip2 archive; save it as CSV, or unpack it");
  if (is_binary && head.starts_with("PAR1")) return SourceKind::parquet;
  if (is_binary && head.starts_with("ARROW1")) return SourceKind::arrow;
  if ((begins_like_json(text, is_whole) && !has_front_matter(text)) || extension == ".json" ||
      extension == ".jsonl" || extension == ".ndjson")
    return !starts_like_utf16(head) && is_json_lines(text, is_whole) ? SourceKind::json_lines
                                                                     : SourceKind::json;
  if (extension == ".bin") return SourceKind::tokens;
  if (extension == ".parquet") return SourceKind::parquet;
  if (extension == ".arrow" || head.starts_with("\xFF\xFF\xFF\xFF")) return SourceKind::arrow;
  const auto line = std::string_view(text).substr(0, text.find_first_of("\r\n"));
  if (extension == ".csv" || extension == ".tsv" || is_table_header(line, options))
    return SourceKind::csv;
  return SourceKind::text;
}

bool names_a_document_field(const Source& source, const CorpusOptions& options) {
  const auto head = read_head(source);
  if (!head) return true;  // whoever reads the file reports the error
  const std::string text = text_of(*head);
  for (std::string_view rest = text; !rest.empty();) {
    const std::string_view cell = rest.substr(0, rest.find_first_of("\",;|\t\r\n"));
    if (cell == "role" || is_document_field(strip(cell), options)) return true;
    rest.remove_prefix(std::min(cell.size() + 1, rest.size()));
  }
  return false;
}

bool looks_structured(std::string_view text) {
  constexpr std::size_t lines_max = 8;
  constexpr std::array<std::string_view, 10> beginnings = {
      "{\"",         "{'",      "[{",        "<?xml",       "- role:",
      "- messages:", "- text:", "- prompt:", "- question:", "- instruction:"};
  for (const char delimiter : {',', ';', '\t', '|'}) {
    if (looks_like_table(text, delimiter)) return true;
  }
  for (std::size_t number = 0; number < lines_max && !text.empty(); ++number) {
    const std::string_view line = take_line(text);
    if (std::ranges::any_of(beginnings, [&](auto each) { return line.starts_with(each); }))
      return true;
  }
  return false;
}

}  // namespace teson::data

#include "teson/console/python_caller.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cstdlib>

#include <fcntl.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/console/output.h"

namespace teson::console {
namespace {

struct Spelling {
  std::string_view flag, keyword;
};

constexpr std::array<Spelling, 14> spellings = {{
    {"--start-anew", "start_anew=True"},
    {"--debug", "debug=True"},
    {"--debug-graph", "train.engine = \"debug\""},
    {"--accept-changes", "accept_changes=True"},
    {"--start-from", "start_from="},
    {"--rewind", "rewind="},
    {"--steps", "steps="},
    {"--run-dir", "run_dir="},
    {"--nodes", "nodes="},
    {"--hosts", "hosts="},
    {"--inject", "inject="},
    {"--profile-steps", "profile="},
    {"--set", "setting"},
    {"--undo", "undo=True"},
}};

bool starts_with_word(std::string_view text, std::string_view word) {
  if (!text.starts_with(word)) return false;
  const char next = text.size() > word.size() ? text[word.size()] : ' ';
  return std::isalnum(static_cast<unsigned char>(next)) == 0 && next != '-' && next != '=';
}

// A space and then a number, a placeholder such as STEP, a quoted path, or a fault with its colon.
bool starts_with_value(std::string_view text) {
  if (text.size() < 2 || text[0] != ' ') return false;
  const auto first = static_cast<unsigned char>(text[1]);
  const std::string_view word = text.substr(1, text.find_first_of(" \n", 1) - 1);
  return std::isdigit(first) != 0 || std::isupper(first) != 0 || first == '\'' ||
         contains(word, ':');
}

}  // namespace

std::string in_callers_terms(std::string_view text) {
  if (std::getenv(python_error_variable) == nullptr) return std::string(text);
  std::string out;
  bool in_command = false;
  while (!text.empty()) {
    const bool begins_word = out.empty() || out.back() == ' ' || out.back() == '(';
    const auto* const found = std::ranges::find_if(
        spellings, [&](const Spelling& each) { return starts_with_word(text, each.flag); });
    if (in_command || !begins_word || found == spellings.end()) {
      in_command = in_command != (text.front() == '`');
      out += text.front();
      text.remove_prefix(1);
      continue;
    }
    out += found->keyword;
    text.remove_prefix(found->flag.size());
    if (out.back() == '=' && starts_with_value(text)) text.remove_prefix(1);
  }
  return out;
}

void leave_for_caller(std::string_view error) {
  const char* const path = std::getenv(python_error_variable);
  if (path == nullptr) return;
  // It is not created: a job's processes on other hosts inherit the variable.
  if (const auto file = open_file(path, O_WRONLY | O_TRUNC))
    (void)write_all(file->get(), shown(in_callers_terms(error)), path);
}

}  // namespace teson::console

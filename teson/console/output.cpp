#include "teson/console/output.h"

#include <cerrno>
#include <cstdio>

#include "teson/console/python_caller.h"
#include "teson/console/terminal_text.h"

namespace teson::console {

std::string shown(std::string_view text) {
  ShownText pieces;
  const std::string whole = pieces.add(text);
  return whole + pieces.finish();
}

void tell(std::string_view text) {
  (void)std::fputs(shown(in_callers_terms(text)).c_str(), stderr);
}

void tell_message(std::string_view message, std::string_view label) {
  std::string text = std::string(label) + ": ";
  for (const char c : message.substr(0, message.find_last_not_of('\n') + 1)) {
    text += c;
    if (c == '\n') text += std::string(label.size(), ' ') + "| ";
  }
  tell(text + "\n");
}

void erase_line() {
  (void)std::fputs("\r\x1b[K", stderr);
}

Result<void> finish_output() {
  errno = 0;
  if (std::fflush(stdout) != 0) return fail_errno("write standard output", errno);
  if (std::ferror(stdout) != 0)
    return fail(ErrorKind::failed, "a part of the standard output could not be written");
  return {};
}

}  // namespace teson::console

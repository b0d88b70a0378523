#pragma once

#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::console {

/// The text with pictures for its control characters, except line ends and tabs: see ShownText.
std::string shown(std::string_view text);

/// To standard error, as `shown` and in the caller's terms (python_caller.h). A closed or full one
/// is no reason to stop.
void tell(std::string_view text);
/// `tell("run: '{}'\n", folder);`
template <typename... Args>
  requires(sizeof...(Args) > 0)
void tell(fmt::format_string<Args...> format, Args&&... args) {
  tell(fmt::format(format, std::forward<Args>(args)...));
}

/// Tells "LABEL: message". Its later lines stand behind a bar, so that no text that the message
/// quotes can pass for a line of ours.
void tell_message(std::string_view message, std::string_view label = "teson");

/// Erases the unfinished line of a standard error that is a terminal.
void erase_line();

/// Writes out what standard output still holds. `failed` if any of it could not be written since
/// the program began, on a full disk for instance. For the end of main.
Result<void> finish_output();

}  // namespace teson::console

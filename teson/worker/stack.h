#pragma once

#include <string>

#include "teson/base/clock.h"

namespace teson::worker {

/// The file for Python's faulthandler, which may register SIGRTMIN + 8 before the first stack.
int python_stack_file();

/// Names a socket whose other end answers each byte with 1 if any of Python's threads waits for a
/// server, and otherwise with 0. The process keeps it open.
void ask_about_servers_on(int socket);

/// Interrupts the main thread with that signal, and returns its stack in the form of
/// job::Diagnostics. It is empty if the thread does not react within 3 s. One call at a time.
std::string main_thread_stack();

/// The processor time of the thread that takes stacks, with a margin for the main thread's part.
Duration time_spent_on_stacks();

}  // namespace teson::worker

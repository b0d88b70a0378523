// Linked into a program, this makes each of its aborts take a second, as a core dump might.
#include <csignal>

#include <unistd.h>

namespace {

// When the handler returns, abort() ends the process with the same signal.
[[gnu::constructor]] void delay_aborts() {
  (void)std::signal(SIGABRT, [](int) { sleep(1); });
}

}  // namespace

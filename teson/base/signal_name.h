#pragma once

#include <array>
#include <cstddef>
#include <string>

namespace teson {

/// "SIGSEGV" for 11, and "SIG?" for a signal without a name. glibc has this only since 2.32.
inline std::string signal_name(int signal) {
  constexpr std::array names{"?",      "HUP",  "INT",    "QUIT", "ILL",   "TRAP", "ABRT", "BUS",
                             "FPE",    "KILL", "USR1",   "SEGV", "USR2",  "PIPE", "ALRM", "TERM",
                             "STKFLT", "CHLD", "CONT",   "STOP", "TSTP",  "TTIN", "TTOU", "URG",
                             "XCPU",   "XFSZ", "VTALRM", "PROF", "WINCH", "POLL", "PWR",  "SYS"};
  const auto index = static_cast<std::size_t>(signal);
  return std::string("SIG") + names.at(index < names.size() ? index : 0);
}

}  // namespace teson

#pragma once

#include <chrono>
#include <cstdint>
#include <stop_token>
#include <string>
#include <vector>

#include "teson/base/clock.h"

namespace teson::hosts {

/// A host that was checked as a suspect is checked again after this long, even if the job shows no
/// progress in between.
inline constexpr Duration deep_recheck_interval = std::chrono::hours(1);

/// A site's own test of a host, such as `dcgmi diag -r 2` (docs/guides/health.md).
struct DeepCheck {
  std::string command;  ///< for /bin/sh; empty: there is no check
  int timeout_s = 900;

  Duration timeout() const { return std::chrono::seconds(timeout_s); }
  /// The options that ask another `teson` for the same check.
  std::vector<std::string> words() const;
};

struct DeepCheckResult {
  enum class Verdict : std::uint8_t {
    passed,
    failed,
    unknown,  ///< The command has timed out, could not be run, or was interrupted.
  };
  Verdict verdict = Verdict::unknown;
  std::string text;  ///< How the command has ended, and its telling lines, fit for a terminal.
};

/// Runs the check on this host, and waits for it. The command's process group is killed when the
/// command ends. At the timeout, at a stop, and if this process dies, the group gets SIGTERM first.
DeepCheckResult run_deep_check(const DeepCheck& check, const std::stop_token& stop);

/// Checks a job's only host, which no other host can replace. Returns a warning, or "".
std::string check_only_host(const DeepCheck& check, const std::stop_token& stop);

}  // namespace teson::hosts

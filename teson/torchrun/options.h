#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::torchrun {

/// An option of `teson torchrun` that is kept in script.options.
struct Option {
  const char* name;
  const char* fallback;
  const char* pattern;   ///< a POSIX regular expression for its values; null for a flag
  const char* expected;  ///< the valid values in words, for error messages
  const char* help;      ///< empty: the option has no effect, and exists for compatibility

  Result<void> check(const std::string& value) const;
};

std::span<const Option> options();

/// The job's value of an option, or its fallback. A flag that is set has "1".
std::string option(const job::Config& config, std::string_view name);

inline bool uses_torchft(const job::Config& config) {
  return !option(config, "replicas").empty();
}

/// The options that the controller acts on, parsed.
struct Settings {
  enum class ResumeCheckMode : std::uint8_t { stop, warn, off };

  bool uses_torchft = false;
  bool audits_groups = true;
  int restarts_max = 0;
  bool has_own_restarts_max = false;
  std::string resume;  ///< the arguments of --resume; empty if there are none
  ResumeCheckMode resume_check = ResumeCheckMode::stop;
  bool checks_restart = false;  ///< --check
  bool is_same_run = false;
  std::optional<Duration> hang_timeout;  ///< as HangLimit's constructor takes it
  bool has_own_shutdown_timeout = false;
  /// Infinite for `--snapshots off`, and unset for `auto`.
  std::optional<double> snapshot_seconds;

  static Settings of(const job::Config& config);
};

}  // namespace teson::torchrun

#pragma once

#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::cluster::torchrun {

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

/// The value of --hang-timeout, as HangLimit's constructor takes it.
std::optional<Duration> hang_timeout(const job::Config& config);

}  // namespace teson::cluster::torchrun

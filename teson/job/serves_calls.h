#pragma once

#include "teson/base/contains.h"
#include "teson/job/config.h"

namespace teson::job {

/// The entry of script.options that marks the job of a replicated actor.
inline constexpr const char* serves_calls_option = "serves_calls=true";

/// Such a job belongs to an actor program, and works only when it is called.
inline bool serves_calls(const Config& config) {
  return contains(config.script.options, serves_calls_option);
}

}  // namespace teson::job

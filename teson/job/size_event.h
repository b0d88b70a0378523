#pragma once

// A `decision` event without a replica records the size that `teson scale` has set.

#include <optional>
#include <string>
#include <string_view>

#include "teson/base/parse_number.h"
#include "teson/job/records.h"

namespace teson::job {

inline constexpr std::string_view size_cause_prefix = "scale to ";

inline std::string size_cause(int replicas) {
  return std::string(size_cause_prefix) + std::to_string(replicas);
}

/// The number of replicas, if it is such an event.
inline std::optional<int> size_of(const EventRecord& event) {
  if (event.kind != EventKind::decision || !event.cause.starts_with(size_cause_prefix))
    return std::nullopt;
  return parse_number<int>(std::string_view(event.cause).substr(size_cause_prefix.size()));
}

}  // namespace teson::job

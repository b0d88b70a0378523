#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "teson/reliability/failure_records.h"

namespace teson::reliability {

struct Date {
  double seconds = 0;  ///< since 1970 on the local clock, without fractions
  bool has_time_of_day = false;
  std::string zone;  ///< as written, in lower case; empty if there is none
  bool operator==(const Date&) const = default;
};

/// Reads a calendar date with an optional time of day. `order` (ymd, dmy or mdy) applies to
/// numeric dates that do not begin with a four-digit year. Month names are English.
std::optional<Date> parse_date(std::string_view text, TimeFormat order);

/// Whether the text is a date in any order.
bool is_date(std::string_view text);

/// Returns the seconds east of UTC, or nothing if the zone is unknown.
std::optional<int> zone_offset(std::string_view zone);

/// Reads a non-negative number with a decimal point or a decimal comma.
std::optional<double> parse_numeric_time(std::string_view text);

}  // namespace teson::reliability

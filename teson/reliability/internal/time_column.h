#pragma once

#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/reliability/failure_records.h"

namespace teson::reliability {

struct TimeCell {
  int line = 0;
  std::string text;
};

struct TimeColumn {
  std::vector<double> seconds;  ///< for each cell, since a common instant
  bool has_time_of_day = false;
  std::string note;  ///< the unit that was assumed for numbers, if it is not evident
};

/// Reads cells that each hold a date or a number. The column as a whole decides the order of day
/// and month and the unit of numbers; if it cannot, the result is `invalid`.
Result<TimeColumn> parse_time_column(std::vector<TimeCell> cells, TimeFormat format);

}  // namespace teson::reliability

#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/reliability/failure_model.h"

namespace teson::reliability {

/// How to read times that have more than one meaning.
enum class TimeFormat {
  detect,
  ymd,      ///< 01/02/03 is 3 February 2001
  dmy,      ///< 01/02/03 is 1 February 2003
  mdy,      ///< 01/02/03 is 2 January 2003
  serial,   ///< numbers are a spreadsheet's serial dates, in days
  seconds,  ///< numbers are seconds since any fixed instant
};

struct FailureRecords {
  FailureHistory history;
  std::vector<std::string> notes;  ///< for the user: what was assumed or left out
};

/// Reads a table with the time and the host of each failure, as a spreadsheet or SLURM writes it;
/// docs/simulate.md lists the forms. Rows may be in any order. The first failure begins the
/// history and the last one ends it, so the first is not counted. An unreadable or ambiguous table
/// is `invalid`, and the message names the line and the cause.
Result<FailureRecords> parse_failures(std::string_view bytes, int hosts,
                                      TimeFormat format = TimeFormat::detect);

}  // namespace teson::reliability

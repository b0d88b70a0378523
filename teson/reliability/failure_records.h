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

/// Reads a table with the time and the host of each failure, as a spreadsheet or SLURM writes it.
/// Rows may be in any order. The first failure begins the history and the last one ends it, so the
/// first is not counted. An unreadable or ambiguous table is `invalid`, and the message names the
/// line and the cause. It accepts these forms:
///
/// - Separators: comma, semicolon, tab, pipe or spaces. Cells may be quoted.
/// - Encodings: UTF-8, 8-bit code pages, UTF-16 with a BOM.
/// - Columns: named like time, timestamp, date or start, and host, node or server; otherwise time,
///   then host. Date and time may be separate.
/// - Dates: ISO 8601, "12/17/2026 10:30 AM", "17.12.2026 10:30", the output of `date`, and similar.
/// - Numbers: serial dates ("46373.4375", "46373,4375"), Unix time in seconds to nanoseconds, or
///   relative seconds.
/// - Hosts: a name, or a hostlist such as "gpu[01-04]", with one failure each.
///
/// It ignores other columns, titles, repeated headers, empty rows, and lines that start with "# ".
Result<FailureRecords> parse_failures(std::string_view bytes, int hosts,
                                      TimeFormat format = TimeFormat::detect);

}  // namespace teson::reliability

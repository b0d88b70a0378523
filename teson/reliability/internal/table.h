#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"

namespace teson::reliability {

struct Row {
  int line = 0;                    ///< where the row starts in the file, from 1
  std::vector<std::string> cells;  ///< trimmed, and without empty cells at the end

  /// Cells beyond the end of the row are empty.
  std::string_view cell(std::size_t column) const {
    return column < cells.size() ? cells[column] : std::string_view();
  }
};

/// Converts UTF-16 to UTF-8, drops the byte-order mark, and normalizes line ends and no-break
/// spaces. Workbooks and JSON are `invalid`, with advice on how to export them.
Result<std::string> decode_table(std::string_view bytes);

/// Splits decoded text, with quoting as in RFC 4180. The separator ' ' stands for SLURM's
/// fixed-width columns, or else for words. Empty rows, rules and comments are left out.
std::vector<Row> split_table(std::string_view text, char separator);

/// Keeps only ASCII letters and digits, in lower case: "Node Name" becomes "nodename".
std::string fold_name(std::string_view text);

/// Quotes a part of the file for a message, shortened and safe for a terminal.
std::string excerpt(std::string_view text);

/// An `invalid` error that names the line.
Failure fail_at(int line, std::string_view message);

}  // namespace teson::reliability

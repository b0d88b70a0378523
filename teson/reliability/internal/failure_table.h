#pragma once

#include <cstddef>
#include <initializer_list>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/reliability/internal/table.h"

namespace teson::reliability {

/// The rows of a file of failure records, and what its columns mean.
struct FailureTable {
  /// A column that the table lacks; its cells are empty.
  static constexpr std::size_t absent = -1;

  Row header;             ///< has no cells if the file has no header
  std::vector<Row> rows;  ///< without titles and repeated headers
  std::size_t time = 0, host = 1;
  std::size_t time_of_day = absent;  ///< if it is in another column than the date

  /// Returns the first column whose name, as `fold_name` gives it, is one of these.
  std::size_t column(std::initializer_list<std::string_view> names) const;
};

/// Finds the separator, the header and the columns in decoded text. The result is `invalid` if
/// several columns could hold the time or the host.
Result<FailureTable> find_failure_table(std::string_view text);

}  // namespace teson::reliability

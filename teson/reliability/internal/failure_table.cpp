#include "teson/reliability/internal/failure_table.h"

#include <algorithm>
#include <string>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/contains.h"
#include "teson/reliability/internal/date.h"

namespace teson::reliability {
namespace {

constexpr std::size_t sample_rows_max = 200;

// `names` has a space around each name. A unit such as "(UTC)" is not part of a cell's name.
bool is_named(std::string_view cell, std::string_view names) {
  return contains(names, fmt::format(" {} ", fold_name(cell.substr(0, cell.find('(')))));
}

bool names_host(std::string_view cell) {
  return is_named(cell,
                  " host hostname hostid hostlist node nodename nodeid nodelist failednode "
                  "failedhost machine machinename machineid server servername instance "
                  "instanceid computer computername ");
}

bool names_time(std::string_view cell) {
  return is_named(cell,
                  " time timestamp date datetime day when seconds start started starttime "
                  "startdate timestart failedat failuretime failuredate eventtime downsince "
                  "timeofday datum uhrzeit fecha hora heure ");
}

bool names_end(std::string_view cell) {
  return is_named(cell,
                  " end ended endtime enddate timeend until repaired repairedat resolved "
                  "resolvedat closed closedat fixed fixedat duration downtime ");
}

bool is_time(std::string_view cell) {
  return parse_numeric_time(cell) || is_date(cell);
}

// Unlike a small number, a date or a Unix time cannot be a row number or a count.
bool is_timestamp(std::string_view cell) {
  return parse_numeric_time(cell).value_or(0) >= 1e9 || is_date(cell);
}

bool is_record(const Row& row) {
  return row.cells.size() > 1 && std::ranges::any_of(row.cells, is_time);
}

bool is_header(const Row& row) {
  return std::ranges::any_of(row.cells, names_host) && std::ranges::any_of(row.cells, names_time) &&
         !is_record(row);
}

// Commas also occur in dates and numbers, and spaces anywhere, so they lose a tie.
std::vector<Row> split_with_best_separator(std::string_view text) {
  std::vector<Row> best;
  std::pair best_score{-1, 0};
  for (const char separator : {'\t', ';', '|', ',', ' '}) {
    std::vector<Row> rows = split_table(text, separator);
    int evidence = 0, split_rows = 0;
    for (std::size_t i = 0; i < std::min(rows.size(), sample_rows_max); ++i) {
      const auto& cells = rows[i].cells;
      if (cells.size() < 2) continue;
      ++split_rows;
      if (is_header(rows[i]) || is_record(rows[i]))
        evidence += std::ranges::any_of(cells, is_timestamp) ? 2 : 1;
    }
    if (separator == ' ' && 2 * best_score.second > split_rows && best_score.first > 0) break;
    if (const std::pair score{evidence, split_rows}; score > best_score) {
      best_score = score;
      best = std::move(rows);
    }
  }
  return best;
}

// Returns how many rows of titles and column names precede the records.
std::size_t count_heading_rows(const std::vector<Row>& rows) {
  std::size_t count = 0;
  // Export details such as "Exported,2026-12-17" look like records, so a header has priority.
  for (std::size_t i = 0; i < rows.size(); ++i) {
    if (is_record(rows[i]) && (count > 0 || is_time(rows[i].cells[0]))) break;
    if (is_header(rows[i])) count = i + 1;
  }
  if (count > 0) return count;
  for (; count < rows.size(); ++count) {
    const auto& cells = rows[count].cells;
    const bool damaged_record = cells.size() > 1 && cells[0].find_first_of("0123456789") == 0;
    if (is_record(rows[count]) || (count > 0 && damaged_record)) return count;
  }
  return std::min<std::size_t>(1, rows.size());
}

// Returns the columns whose name and first value satisfy the predicate.
template <typename Predicate>
std::vector<std::size_t> columns_where(const FailureTable& table, Predicate predicate) {
  const Row& first = table.rows[0];
  std::vector<std::size_t> columns;
  for (std::size_t i = 0; i < std::max(first.cells.size(), table.header.cells.size()); ++i) {
    if (predicate(table.header.cell(i), first.cell(i))) columns.push_back(i);
  }
  return columns;
}

Failure ambiguous_column(const FailureTable& table, std::string_view what) {
  const Row& row = table.rows[0];
  return fail_at(row.line,
                 fmt::format("cannot tell which column of {0} holds the {1} of the failure: name "
                             "it \"{1}\" in a header row",
                             excerpt(fmt::to_string(fmt::join(row.cells, ","))), what));
}

Result<std::size_t> find_time(const FailureTable& table) {
  const auto named = columns_where(table, [](auto name, auto) { return names_time(name); });
  auto found = columns_where(table, [](auto name, auto value) {
    return !names_end(name) && !names_host(name) && is_timestamp(value);
  });
  // The plain layout is "time,host", whatever the first column is called.
  if (!found.empty() && found[0] == 0 && (named.empty() || names_host(table.header.cell(1))))
    return 0;
  for (const std::size_t column : named) {
    if (is_time(table.rows[0].cell(column))) return column;
  }
  if (!named.empty()) return named[0];
  if (!is_record(table.rows[0])) return 0;
  if (found.size() > 1) return ambiguous_column(table, "time");
  if (!found.empty()) return found[0];
  found = columns_where(table, [](auto name, auto value) {
    return !names_host(name) && !is_named(name, " id no nr row index ticket ") && is_time(value);
  });
  if (found.empty() || (found.size() > 1 && found[0] != 0)) return ambiguous_column(table, "time");
  return found[0];
}

std::size_t find_time_of_day(const FailureTable& table) {
  const std::string_view date = table.rows[0].cell(table.time);
  const auto found = columns_where(table, [&](auto name, auto value) {
    return (name.empty() || names_time(name)) && contains(value, ':') &&
           is_date(fmt::format("{} {}", date, value));
  });
  return found.empty() ? FailureTable::absent : found[0];
}

Result<std::size_t> find_host(const FailureTable& table) {
  const auto named = columns_where(table, [](auto name, auto) { return names_host(name); });
  if (!named.empty()) return named[0];
  if (!is_record(table.rows[0])) return 1;
  auto found = columns_where(table, [](auto name, auto value) {
    return !value.empty() && !is_date(value) && value.find(':') > 2 &&
           !is_named(name, " reason cause state ");
  });
  std::erase(found, table.time);
  const std::size_t second = table.time_of_day == 1 ? 2 : 1;
  if (found.size() == 1 || (table.time == 0 && !found.empty() && found[0] == second))
    return found[0];
  return ambiguous_column(table, "host");
}

}  // namespace

std::size_t FailureTable::column(std::initializer_list<std::string_view> names) const {
  for (std::size_t i = 0; i < header.cells.size(); ++i) {
    if (std::ranges::count(names, fold_name(header.cells[i])) > 0) return i;
  }
  return absent;
}

Result<FailureTable> find_failure_table(std::string_view text) {
  std::vector<Row> rows = split_with_best_separator(text);
  const std::size_t heading = count_heading_rows(rows);
  FailureTable table;
  if (heading > 0 && rows[heading - 1].cells.size() > 1) table.header = rows[heading - 1];
  for (std::size_t i = heading; i < rows.size(); ++i) {
    if (rows[i].cells != table.header.cells) table.rows.push_back(std::move(rows[i]));
  }
  if (table.rows.empty()) return table;
  TESON_TRY(table.time, find_time(table));
  table.time_of_day = find_time_of_day(table);
  TESON_TRY(table.host, find_host(table));
  return table;
}

}  // namespace teson::reliability

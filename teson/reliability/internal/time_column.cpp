#include "teson/reliability/internal/time_column.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <utility>

#include <fmt/format.h>

#include "teson/reliability/internal/date.h"
#include "teson/reliability/internal/table.h"

namespace teson::reliability {
namespace {

constexpr double serial_1970 = 25569, serial_2000 = 36526, serial_2100 = 73051;
// Ten years as serial dates are one hour as seconds, which is too short for a failure history.
constexpr double serial_span_max = 3653;
constexpr double unix_time_min = 1e8, unix_time_max = 1e11;  // the years 1973 and 5138

// 202612171030 is a date only if the whole column looks like that.
void expand_compact_dates(std::vector<TimeCell>& cells) {
  constexpr std::pair<std::size_t, char> marks[] = {
      {4, '-'}, {7, '-'}, {10, ' '}, {13, ':'}, {16, ':'}};
  std::vector<TimeCell> expanded = cells;
  for (auto& [line, text] : expanded) {
    if (!text.starts_with("20") || text.size() % 2 != 0 || !parse_numeric_time(text)) return;
    for (const auto& [position, mark] : marks) {
      if (position < text.size()) text.insert(position, 1, mark);
    }
    if (!is_date(text)) return;
  }
  cells = std::move(expanded);
}

Result<TimeFormat> detect_order(const std::vector<TimeCell>& dates, TimeFormat format) {
  std::vector orders{TimeFormat::dmy, TimeFormat::mdy, TimeFormat::ymd};
  const bool given = std::ranges::count(orders, format) > 0;
  if (given) orders = {format};
  for (const TimeCell& cell : dates) {
    std::erase_if(orders, [&](TimeFormat order) { return !parse_date(cell.text, order); });
    if (orders.empty()) {
      return fail_at(cell.line,
                     fmt::format("the order of day, month and year in {} does not match {}",
                                 excerpt(cell.text), given ? "--time-format" : "the rows above"));
    }
  }
  for (const auto& [line, text] : dates) {
    // By convention, 01.02.2026 has the day first.
    if (text.find('.') <= 2 && orders[0] == TimeFormat::dmy) continue;
    for (const TimeFormat other : orders) {
      if (parse_date(text, other) == parse_date(text, orders[0])) continue;
      return fail_at(line, fmt::format("the order of day, month and year in {} is ambiguous: pass "
                                       "--time-format dmy, mdy or ymd",
                                       excerpt(text)));
    }
  }
  return orders[0];
}

Result<TimeFormat> detect_unit(const std::vector<TimeCell>& numbers, bool among_dates) {
  std::vector<double> serials;
  const TimeCell* outlier = nullptr;
  for (const TimeCell& cell : numbers) {
    const double value = *parse_numeric_time(cell.text);
    if (value >= serial_2000 && value < serial_2100) {
      serials.push_back(value);
    } else if (outlier == nullptr) {
      outlier = &cell;
    }
  }
  const bool close =
      !serials.empty() && std::ranges::max(serials) - std::ranges::min(serials) <= serial_span_max;
  if (close && outlier == nullptr) return TimeFormat::serial;
  const bool mostly_serial = close && serials.size() >= 3 && 2 * serials.size() > numbers.size();
  if (mostly_serial || (outlier == nullptr && !serials.empty())) {
    const TimeCell& cell = outlier != nullptr ? *outlier : numbers[0];
    return fail_at(cell.line, fmt::format("{} could be seconds or a spreadsheet's serial date: "
                                          "correct it, or pass --time-format seconds or serial",
                                          excerpt(cell.text)));
  }
  for (const auto& [line, text] : numbers) {
    if (among_dates && *parse_numeric_time(text) < unix_time_min)
      return fail_at(line, "expected a date as in the other rows, found " + excerpt(text));
  }
  return TimeFormat::seconds;
}

Date from_number(double value, TimeFormat unit) {
  if (unit == TimeFormat::serial)
    return {std::round((value - serial_1970) * 86400), value != std::floor(value), ""};
  // Larger Unix times are in milliseconds, microseconds or nanoseconds.
  while (value > unix_time_max)
    value /= 1000;
  return {value, true, "utc"};
}

}  // namespace

Result<TimeColumn> parse_time_column(std::vector<TimeCell> cells, TimeFormat format) {
  const bool unit_given = format == TimeFormat::serial || format == TimeFormat::seconds;
  if (!unit_given) expand_compact_dates(cells);
  std::vector<TimeCell> numbers, dates;
  for (const TimeCell& cell : cells)
    (parse_numeric_time(cell.text) ? numbers : dates).push_back(cell);
  TESON_TRY(const TimeFormat order, detect_order(dates, format));
  TESON_TRY(const TimeFormat unit, unit_given ? format : detect_unit(numbers, !dates.empty()));

  std::vector<Date> times;
  std::set<std::string> zones;
  for (const auto& [line, text] : cells) {
    const auto number = parse_numeric_time(text);
    times.push_back(number ? from_number(*number, unit) : parse_date(text, order).value());
    if (const std::string& zone = times.back().zone; !zone.empty())
      zones.insert(zone_offset(zone) ? std::to_string(*zone_offset(zone)) : zone);
  }
  TimeColumn column;
  for (std::size_t i = 0; i < times.size(); ++i) {
    const auto offset = zones.size() > 1 ? zone_offset(times[i].zone) : 0;
    if (!offset) {
      return fail_at(cells[i].line, fmt::format("the rows are in different time zones, and that of "
                                                "{} is unknown: give an offset such as +01:00",
                                                excerpt(cells[i].text)));
    }
    column.seconds.push_back(times[i].seconds - *offset);
    column.has_time_of_day |= times[i].has_time_of_day;
  }
  if (!unit_given && !numbers.empty() && *parse_numeric_time(numbers.back().text) < unix_time_min) {
    column.note = fmt::format("times such as {} are read as {} (see --time-format)",
                              excerpt(numbers.back().text),
                              unit == TimeFormat::serial ? "serial dates, in days" : "seconds");
  }
  return column;
}

}  // namespace teson::reliability

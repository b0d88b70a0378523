#include "teson/reliability/failure_records.h"

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/parse_number.h"
#include "teson/reliability/internal/date.h"
#include "teson/reliability/internal/failure_table.h"
#include "teson/reliability/internal/time_column.h"

namespace teson::reliability {
namespace {

constexpr std::size_t absent = FailureTable::absent;
constexpr std::size_t failures_max = 10'000'000, host_name_bytes_max = 255;

// SLURM abbreviates flags: '$' is maintenance, '~', '%', '!' and '#' are power saving, and '@' and
// '^' are requested reboots.
bool is_failed_state(std::string_view state) {
  const std::string name = fold_name(state);
  const auto has = [&](const char* part) { return contains(name, part); };
  if (state.find_first_of("$~%!#@^") != std::string_view::npos || has("maint") || has("power") ||
      has("reboot"))
    return false;
  return has("down") || has("drain") || has("drng") || has("fail") || has("inval");
}

// sacctmgr also lists cluster events and planned downtime, and starts a new event whenever the
// state or the reason of an unavailable node changes.
void keep_slurm_failures(FailureTable& table, std::vector<std::string>& notes) {
  const std::size_t state = table.column({"state"}), end = table.column({"timeend"});
  const std::size_t unrelated = std::erase_if(table.rows, [&](const Row& row) {
    return !row.cell(table.time).empty() &&
           (row.cell(table.host).empty() || (state != absent && !is_failed_state(row.cell(state))));
  });
  using Moment = std::pair<std::string, std::string>;
  std::set<Moment> taken;
  for (const Row& row : table.rows) {
    if (!row.cell(end).empty() && row.cell(end) != row.cell(table.time))
      taken.emplace(row.cell(table.host), row.cell(end));
  }
  const std::size_t continued = std::erase_if(table.rows, [&](const Row& row) {
    return !taken.emplace(row.cell(table.host), row.cell(table.time)).second;
  });
  if (unrelated + continued > 0) {
    notes.push_back(
        fmt::format("SLURM events left out: {} without a node failure, {} continuing an outage",
                    unrelated, continued));
  }
}

// Takes the text up to the next comma outside of brackets.
std::string_view take_item(std::string_view& text) {
  std::size_t end = 0;
  for (bool inside = false; end < text.size() && (inside || text[end] != ','); ++end)
    inside = text[end] == '[' || (inside && text[end] != ']');
  const std::string_view item = text.substr(0, end);
  text.remove_prefix(std::min(text.find_first_not_of(' ', end + 1), text.size()));
  return item;
}

// Expands a SLURM hostlist such as "gpu[01-03,07],login1". Fails beyond `count_max` names.
bool expand_hosts(std::string_view list, int count_max, std::vector<std::string>& names) {
  while (!list.empty()) {
    const std::string_view item = take_item(list);
    const std::size_t open = item.find('['), close = item.find(']', open);
    if (open == std::string_view::npos || open == 0) {
      names.emplace_back(item);
      if (item.empty() || std::ssize(names) > count_max) return false;
      continue;
    }
    if (close == std::string_view::npos || close == open + 1 || open > host_name_bytes_max)
      return false;
    for (auto ranges = item.substr(open + 1, close - open - 1); !ranges.empty();) {
      const std::string_view range = take_item(ranges), low = range.substr(0, range.find('-'));
      const auto first = parse_number<int>(low);
      const auto last = parse_number<int>(range.substr(range.find('-') + 1));
      if (!first || !last || *first > *last) return false;
      for (std::int64_t i = *first; i <= *last; ++i) {
        const std::string name =
            fmt::format("{}{:0{}}{}", item.substr(0, open), i, low.size(), item.substr(close + 1));
        if (!expand_hosts(name, count_max, names)) return false;
      }
    }
  }
  return true;
}

Result<TimeCell> time_of(const FailureTable& table, const Row& row) {
  std::string time(row.cell(table.time));
  if (table.time_of_day != absent) time.append(" ").append(row.cell(table.time_of_day));
  if (row.cell(table.host).empty() || !(parse_numeric_time(time) || is_date(time))) {
    return fail_at(row.line,
                   "expected a time and a host, such as \"2026-12-17 10:30,node7\", found " +
                       excerpt(fmt::format("{},{}", time, row.cell(table.host))));
  }
  // An unquoted separator in a cell shifts the host, unless only the time precedes it.
  const std::size_t columns = table.header.cells.size();
  if (columns > 0 && row.cells.size() > columns && table.host > table.time + 1) {
    return fail_at(row.line, fmt::format("expected {} columns as in the header, found {}: put "
                                         "cells that contain the separator in quotes",
                                         columns, row.cells.size()));
  }
  return TimeCell{row.line, std::move(time)};
}

Result<FailureHistory> make_history(const FailureTable& table, const TimeColumn& times, int hosts) {
  FailureHistory history{.hosts = hosts, .has_time_of_day = times.has_time_of_day};
  if (table.rows.empty()) return history;
  const auto [first, last] = std::ranges::minmax(times.seconds);
  history.hours = (last - first) / 3600;
  std::map<std::string, int> numbers;
  for (std::size_t i = 0; i < table.rows.size(); ++i) {
    const Row& row = table.rows[i];
    std::vector<std::string> names;
    if (!expand_hosts(row.cell(table.host), hosts, names)) {
      return fail_at(row.line, fmt::format("expected a host, or a list such as \"node[01-04]\" of "
                                           "at most {} (--hosts), found {}",
                                           hosts, excerpt(row.cell(table.host))));
    }
    for (const std::string& name : names) {
      const int number = numbers.try_emplace(name, static_cast<int>(numbers.size())).first->second;
      history.failures.push_back({(times.seconds[i] - first) / 3600, number});
    }
    if (history.failures.size() > failures_max)
      return fail_at(row.line, fmt::format("expected at most {} failures", failures_max));
  }
  if (std::ssize(numbers) > hosts) {
    return fail(ErrorKind::invalid, fmt::format("{} hosts failed, but the cluster has {} (--hosts)",
                                                numbers.size(), hosts));
  }
  history.failures.erase(
      std::ranges::min_element(history.failures, {}, &FailureHistory::Failure::hour));
  return history;
}

}  // namespace

Result<FailureRecords> parse_failures(std::string_view bytes, int hosts, TimeFormat format) {
  TESON_TRY(const std::string text, decode_table(bytes));
  TESON_TRY(FailureTable table, find_failure_table(text));
  if (table.column({"jobid", "jobidraw"}) != absent && table.host == table.column({"nodelist"})) {
    return fail_at(table.header.line,
                   "expected node failures, found jobs, whose node list does not say which node "
                   "failed: export the records with `sacctmgr -P show event`");
  }
  FailureRecords records;
  if (table.time == table.column({"timestart"}) && table.host == table.column({"nodename"})) {
    for (const Row& row : table.rows) {
      if (!row.cell(table.host).ends_with('+')) continue;
      return fail_at(row.line, fmt::format("the node name {} is truncated: export the records "
                                           "with `sacctmgr -P show event`",
                                           excerpt(row.cell(table.host))));
    }
    keep_slurm_failures(table, records.notes);
  }
  std::vector<TimeCell> cells;
  for (const Row& row : table.rows) {
    TESON_TRY(TimeCell cell, time_of(table, row));
    cells.push_back(std::move(cell));
  }
  if (format == TimeFormat::detect && table.time == table.column({"seconds"}))
    format = TimeFormat::seconds;
  TESON_TRY(const TimeColumn times, parse_time_column(std::move(cells), format));
  if (!times.note.empty()) records.notes.push_back(times.note);
  if (!times.seconds.empty() && !times.has_time_of_day)
    records.notes.emplace_back("the dates have no time of day, so failures count as independent");
  TESON_TRY(records.history, make_history(table, times, hosts));
  return records;
}

}  // namespace teson::reliability

#include "teson/controller/telemetry/profile_summary.h"

#include <algorithm>
#include <functional>
#include <limits>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/counted.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/telemetry/profile_trace.h"

namespace teson::controller {
namespace {

using Table = std::vector<std::vector<std::string>>;

constexpr std::size_t brief_rows_max = 8, full_rows_max = 200;
// The name of a fused kernel lists all its operators.
constexpr std::size_t cell_columns_max = 56;
// Shapes that vary from batch to batch could make any number of rows.
constexpr std::size_t distinct_calls_max = 1 << 16;

// The row of the first table in which a total counts.
std::string part_of_step(const profile::Total& total) {
  if (total.kind == profile::Kind::forward) return "forward operators";
  if (total.kind == profile::Kind::backward) return "backward operators";
  if (total.kind == profile::Kind::step) return "other";
  if (total.kind != profile::Kind::wait)
    return total.name == "forward and backward" ? "between operators" : total.name;
  return total.module.empty() ? fmt::format("wait for {}", total.name)
                              : fmt::format("wait for {} in {}", total.name, total.module);
}

template <typename Map, typename Weight>
std::vector<const typename Map::value_type*> heaviest_first(const Map& map, const Weight& weight) {
  std::vector<const typename Map::value_type*> entries;
  for (const auto& entry : map)
    entries.push_back(&entry);
  std::ranges::stable_sort(entries, std::greater(),
                           [&](const auto* entry) { return std::invoke(weight, entry->second); });
  return entries;
}

std::string table_text(Table rows, std::size_t left) {
  if (rows.size() < 2) return "";
  for (auto& row : rows) {
    for (std::string& cell : row)
      cell = console::truncate_to_width(console::printable(cell), cell_columns_max);
  }
  return "\n" + console::format_table(rows, left);
}

double mean_ms(std::int64_t ns, std::int64_t steps) {
  return 1e-6 * static_cast<double>(ns) / static_cast<double>(steps);
}

}  // namespace

void ProfileSummary::add(const job::ProfileReport& report) {
  if (!report.is_complete || report.follows_break || report.totals.empty()) return;
  Worker& worker = workers_[{report.replica, report.shard}];
  worker.host = report.host;
  ++worker.steps;
  ++reports_;
  steps_.insert(report.step);
  is_device_time_ = report.recording.timeline != 0;
  for (const profile::Total& total : report.totals) {
    const auto count_in = [&](Sum& sum) {
      sum.calls += total.calls;
      sum.bytes += total.bytes;
      sum.ns += total.ns;
      if (total.kind == profile::Kind::backward) sum.backward_ns += total.ns;
    };
    if (total.kind == profile::Kind::collective) {
      count_in(collectives_[{total.name}]);
      continue;
    }
    const std::string part = part_of_step(total);
    count_in(parts_[{part}]);
    worker.ns_by_part[part] += total.ns;
    worker.ns += total.ns;
    ns_ += total.ns;
    if (total.kind == profile::Kind::wait) worker.waiting_ns += total.ns;
    if (!profile::is_operator(total.kind)) continue;
    const std::string module = total.module.empty() ? "(top level, loss)" : total.module;
    count_in(operators_[{total.name}]);
    count_in(modules_[{module}]);
    std::vector call{total.name, module, total.shapes};
    if (calls_.size() >= distinct_calls_max && !calls_.contains(call)) call.back() = "(others)";
    count_in(calls_[call]);
  }
}

double ProfileSummary::per_step(std::int64_t sum) const {
  return static_cast<double>(sum) / static_cast<double>(reports_);
}

std::string ProfileSummary::milliseconds(std::int64_t ns) const {
  return fmt::format("{:.2f}", mean_ms(ns, reports_));
}

std::string ProfileSummary::share(std::int64_t ns) const {
  return fmt::format("{:.1f} %", 100 * static_cast<double>(ns) / static_cast<double>(ns_));
}

std::string ProfileSummary::parts_table() const {
  const bool has_range = workers_.size() > 1;
  Table rows = {{"part of the step", "ms", "share"}};
  if (has_range) append(rows.back(), {"min ms", "max ms"});
  for (const auto* entry : heaviest_first(parts_, &Sum::ns)) {
    const std::string& part = entry->first.front();
    rows.push_back({part, milliseconds(entry->second.ns), share(entry->second.ns)});
    double least = std::numeric_limits<double>::infinity(), most = 0;
    for (const auto& [place, worker] : workers_) {
      const auto found = worker.ns_by_part.find(part);
      const double ms = found == worker.ns_by_part.end() ? 0 : mean_ms(found->second, worker.steps);
      least = std::min(least, ms);
      most = std::max(most, ms);
    }
    if (!has_range) continue;
    rows.back().push_back(fmt::format("{:.2f}", least));
    rows.back().push_back(fmt::format("{:.2f}", most));
  }
  return table_text(std::move(rows), 1);
}

std::string ProfileSummary::workers_table(std::size_t rows_max) const {
  if (workers_.size() < 2) return "";
  const auto busy_ms = [](const Worker& worker) {
    return mean_ms(worker.ns - worker.waiting_ns, worker.steps);
  };
  Table rows = {{"worker, slowest first", "host", "busy ms", "waiting ms"}};
  for (const auto* entry : heaviest_first(workers_, busy_ms)) {
    if (rows.size() > rows_max) break;
    const auto& [place, worker] = *entry;
    rows.push_back({worker_name(place.first, place.second, cluster_), worker.host,
                    fmt::format("{:.2f}", busy_ms(worker)),
                    fmt::format("{:.2f}", mean_ms(worker.waiting_ns, worker.steps))});
  }
  return table_text(std::move(rows), 2);
}

std::string ProfileSummary::operators_table(std::vector<std::string> heads, const Sums& sums,
                                            std::size_t rows_max) const {
  const std::size_t left = heads.size();
  append(heads, {"ms", "share", "forward ms", "backward ms", "calls"});
  Table rows = {std::move(heads)};
  for (const auto* entry : heaviest_first(sums, &Sum::ns)) {
    if (rows.size() > rows_max) break;
    const Sum& sum = entry->second;
    auto& row = rows.emplace_back(entry->first);
    append(row, {milliseconds(sum.ns), share(sum.ns), milliseconds(sum.ns - sum.backward_ns),
                 milliseconds(sum.backward_ns), fmt::format("{:.0f}", per_step(sum.calls))});
  }
  return table_text(std::move(rows), left);
}

std::string ProfileSummary::collectives_table() const {
  Table rows = {{"collective", "ms in flight", "MB", "calls"}};
  for (const auto* entry : heaviest_first(collectives_, &Sum::ns)) {
    const Sum& sum = entry->second;
    rows.push_back({entry->first.front(), milliseconds(sum.ns),
                    fmt::format("{:.2f}", 1e-6 * per_step(sum.bytes)),
                    fmt::format("{:.0f}", per_step(sum.calls))});
  }
  return table_text(std::move(rows), 1);
}

std::string ProfileSummary::text(Length length) const {
  if (ns_ == 0) return "profile: no step was recorded without an interruption\n";
  const std::size_t rows_max = length == Length::brief ? brief_rows_max : full_rows_max;
  const std::int64_t first = *steps_.begin(), last = *steps_.rbegin();
  std::string out = fmt::format(
      "profile of {} on {}: {} ms per step. Figures are means per worker and step{}.\n",
      first == last ? fmt::format("step {}", first) : fmt::format("steps {} to {}", first, last),
      counted(workers_.size(), "worker"), milliseconds(ns_),
      is_device_time_ ? ", timed by events on the GPU's compute stream" : "");
  out += parts_table() + workers_table(rows_max) + collectives_table();
  out += operators_table({"module"}, modules_, rows_max);
  out += operators_table({"operator"}, operators_, rows_max);
  if (length == Length::full)
    out += operators_table({"operator", "module", "inputs"}, calls_, rows_max);
  return out;
}

}  // namespace teson::controller

#include "teson/reliability/failure_model.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>

#include <boost/math/special_functions/gamma.hpp>

namespace teson::reliability {
namespace {

/// Failures so near to each other have one cause.
constexpr double at_once_hours = 10.0 / 3600;
/// With so many times between failures of one host the shape is right to 15 %.
constexpr std::size_t intervals_min = 30;

/// A time without a failure of one host, after one; it ended with the next, or with the history.
struct Interval {
  double hours = 0;
  bool failed = false;
};

std::vector<Interval> intervals_of(const FailureHistory& history) {
  std::map<int, std::vector<double>> by_host;
  for (const auto& failure : history.failures)
    by_host[failure.host].push_back(failure.hour);
  std::vector<Interval> intervals;
  for (auto& [host, hours] : by_host) {
    std::sort(hours.begin(), hours.end());
    hours.push_back(history.hours);
    for (std::size_t i = 1; i < hours.size(); ++i) {
      if (hours[i] > hours[i - 1])
        intervals.push_back({hours[i] - hours[i - 1], i + 1 < hours.size()});
    }
  }
  return intervals;
}

/// The derivative of the likelihood by the shape vanishes there (Cohen, Technometrics 7, 1965).
std::optional<double> fit_shape(const std::vector<Interval>& intervals, double longest) {
  double sum_of_logs = 0;
  std::size_t failed = 0;
  for (const auto& interval : intervals) {
    if (!interval.failed) continue;
    sum_of_logs += std::log(interval.hours / longest);
    ++failed;
  }
  if (failed < intervals_min) return std::nullopt;
  double low = 0.05, high = 20;
  for (int i = 0; i < 50; ++i) {
    const double shape = std::sqrt(low * high);
    double powers = 0, weighted = 0;
    for (const auto& interval : intervals) {
      const double part = interval.hours / longest;
      const double power = std::pow(part, shape);
      powers += power;
      weighted += power * std::log(part);
    }
    const bool is_low = weighted / powers - 1 / shape < sum_of_logs / static_cast<double>(failed);
    (is_low ? low : high) = shape;
  }
  return low;
}

}  // namespace

Bounds bounds_of_count(std::int64_t count) {
  const auto n = static_cast<double>(count);
  return {count > 0 ? boost::math::gamma_p_inv(n, 0.025) : 0,
          boost::math::gamma_p_inv(n + 1, 0.975)};
}

Result<FittedFailures> fit(const FailureHistory& history) {
  if (history.failures.empty() || history.hosts < 1 || !(history.hours > 0))
    return fail(ErrorKind::invalid, "there are too few failures to learn from");
  std::vector<double> hours;
  for (const auto& failure : history.failures)
    hours.push_back(failure.hour);
  std::sort(hours.begin(), hours.end());
  std::int64_t blows = 0;
  double blow = -1;
  for (const double hour : hours) {
    if (history.has_time_of_day && blows > 0 && hour - blow <= at_once_hours) continue;
    ++blows;
    blow = hour;
  }
  // Some come together by chance: as many as a counter misses that is deaf for so long.
  const auto count = static_cast<double>(hours.size());
  const double seen = static_cast<double>(blows);
  const double alone = seen / std::max(1 - seen * at_once_hours / history.hours, seen / count);
  FittedFailures fitted;
  fitted.model.burst = count / alone;
  const double host_hours = history.hours * history.hosts;
  fitted.model.rate = count / host_hours;
  const Bounds bounds = bounds_of_count(blows);
  fitted.rate = {bounds.low / seen * fitted.model.rate, bounds.high / seen * fitted.model.rate};
  if (const auto shape = fit_shape(intervals_of(history), history.hours)) {
    fitted.model.shape = *shape;
    fitted.shape_is_known = true;
  }
  return fitted;
}

}  // namespace teson::reliability

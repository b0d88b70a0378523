#include "teson/report/curve.h"

#include <algorithm>
#include <cmath>
#include <limits>

namespace teson::report {

Curve thin_out(const std::vector<StepValue>& values, std::size_t points_max) {
  Curve curve;
  if (values.empty()) return curve;
  const auto points = static_cast<std::int64_t>(points_max);
  // Counted from step 1, so that runs of one length have their points at the same steps.
  const std::int64_t width = std::max<std::int64_t>(1, (values.back().step + points - 1) / points);
  for (std::size_t at = 0; at < values.size();) {
    const std::int64_t last = (values[at].step + width - 1) / width * width;
    double sum = 0, count = 0;
    double low = std::numeric_limits<double>::infinity(), high = -low;
    std::int64_t step = 0;
    for (; at < values.size() && values[at].step <= last; ++at) {
      const double value = values[at].value;
      if (!std::isfinite(value)) continue;
      step = values[at].step;
      low = std::min(low, value);
      high = std::max(high, value);
      sum += value;
      ++count;
    }
    if (count == 0) continue;
    curve.steps.push_back(step);
    curve.mean.push_back(sum / count);
    curve.low.push_back(low);
    curve.high.push_back(high);
  }
  return curve;
}

}  // namespace teson::report

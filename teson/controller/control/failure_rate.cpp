#include "teson/controller/control/failure_rate.h"

#include <algorithm>
#include <cmath>

namespace teson::controller {
namespace {

constexpr double node_mtbf_seconds = 2000 * 3600;  // 0.05 % fail in an hour
constexpr double mtbf_seconds_max = 24 * 3600;
// This much time without a failure is presumed, so that an early one does not weigh too much.
constexpr double presumed_calm_seconds = 120;
constexpr double interval_seconds_min = 30;
constexpr double interval_per_write = 4;

}  // namespace

FailureRate::FailureRate(int nodes, const std::vector<job::EventRecord>& events, Instant began)
    : nodes_(std::max(nodes, 1)), began_(began) {
  using enum job::EventKind;
  bool was_stopped = false;
  for (std::size_t index = 1; index < events.size(); ++index) {
    const job::EventRecord& event = events[index];
    if (event.kind != started) began_ -= Duration(event.wall_ns - events[index - 1].wall_ns);
    if (event.kind == resumed && !was_stopped && !event.is_planned) ++failures_;
    if (event.kind == resumed || event.kind == finished)
      was_stopped = event.kind == finished && event.cause != "failed";
  }
  began_ = std::min(began_, began);  // a wall clock may be set back
}

double FailureRate::mtbf_seconds(Instant at) const {
  const double usual = node_mtbf_seconds / nodes_;
  const double seconds = to_seconds(at - began_);
  // The usual rate weighs as much as one failure, so a long and calm record outweighs it.
  const double longest = std::min(mtbf_seconds_max, (usual + seconds) / (failures_ + 1));
  if (failures_ == 0) return longest;
  return std::min(longest, (presumed_calm_seconds + seconds) / failures_);
}

double FailureRate::best_interval_seconds(double stall_seconds, double write_seconds,
                                          Instant at) const {
  return std::max({interval_seconds_min, interval_per_write * write_seconds,
                   std::sqrt(2 * stall_seconds * mtbf_seconds(at))});
}

}  // namespace teson::controller

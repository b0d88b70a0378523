#include "teson/torchrun/pace.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace teson::torchrun {

void HangLimit::on_first_step(Duration since_start, double step_seconds) {
  step_limit_ =
      std::max<Duration>(step_limit_, std::chrono::seconds(std::lround(3 * step_seconds)));
  start_limit_ = std::max(start_limit_.value_or(std::chrono::seconds(30)), 3 * since_start);
  rest_limit_.reset();
}

bool HangLimit::is_past_given(const Stalls& stalls) const {
  return given_ > Duration::zero() && stalls.stalled() >= given_;
}

HangLimit::Hang HangLimit::judge_start(const Stalls& stalls, bool has_recorded_step) {
  if (!is_past_given(stalls)) return Hang::none;
  if (rest_limit_ && stalls.rested() >= *rest_limit_) {
    *rest_limit_ *= 4;
    return Hang::at_start;
  }
  const Duration limit = start_limit_.value_or(std::chrono::minutes(30));
  if (!has_recorded_step || stalls.stalled() < limit) return Hang::none;
  start_limit_ = 4 * limit;
  return Hang::at_start;
}

HangLimit::Hang HangLimit::judge_training(const Stalls& stalls, std::int64_t furthest_step,
                                          Duration at_stake) {
  if (given_) return is_past_given(stalls) ? Hang::by_option : Hang::none;
  if (std::exchange(step_, furthest_step) != furthest_step) factor_ = 1;
  step_limit_ = std::max(step_limit_, 3 * stalls.longest_stuck());
  if (stalls.stuck() < std::max(factor_ * step_limit_, at_stake)) return Hang::none;
  factor_ *= 2;
  return Hang::within_step;
}

std::optional<double> Slowdown::on_step(double seconds) {
  constexpr std::size_t window = 9;
  constexpr double slow_factor = 1.5;
  recent_.push_back(seconds);
  if (recent_.size() < window) return std::nullopt;
  // The median passes over evaluations and saves.
  auto sorted = recent_;
  std::ranges::sort(sorted);
  const double median = sorted[window / 2];
  recent_.pop_front();
  usual_ = std::min(usual_, median);
  slow_seconds_ = median > slow_factor * usual_ ? slow_seconds_ + median : 0;
  if (slow_seconds_ < patience_seconds_) return std::nullopt;
  patience_seconds_ *= 2;
  return median / std::exchange(usual_, median);
}

}  // namespace teson::torchrun

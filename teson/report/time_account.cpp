#include "teson/report/time_account.h"

#include <algorithm>
#include <utility>

namespace teson::report {

double TimeAccount::advance(double at, std::int64_t step) {
  double seconds = std::max(0.0, at - counted_);
  counted_ += seconds;
  if (const double waited = std::min(seconds, waiting_for_calls_); waited > 0) {
    parts_[TimePart::waiting_for_calls] += waited;
    waiting_for_calls_ -= waited;
    seconds -= waited;
  }
  while (!stalls_.empty() && stalls_.begin()->first < step) {
    const double stall = std::min(seconds, stalls_.extract(stalls_.begin()).mapped());
    parts_[TimePart::checkpoints] += stall;
    seconds -= stall;
  }
  return seconds;
}

void TimeAccount::served(double at, double waiting_seconds) {
  served_at_ = at;
  waiting_for_calls_ += waiting_seconds;
}

void TimeAccount::wait(double at, TimePart part) {
  if (!base_) parts_[std::exchange(waiting_, part)] += advance(at, INT64_MAX);
}

void TimeAccount::train(double at, std::int64_t step) {
  wait(at, waiting_);
  base_ = step;
  while (!useful_.empty() && useful_.back().last > step) {
    Stretch& stretch = useful_.back();
    const std::int64_t lost = stretch.last - std::max(stretch.base, step);
    const double seconds = static_cast<double>(lost) * stretch.step_seconds;
    parts_[TimePart::useful_steps] -= seconds;
    parts_[TimePart::repeated_steps] += seconds;
    steps_lost_ += lost;
    stretch.last -= lost;
    if (stretch.last == stretch.base) useful_.pop_back();
  }
}

void TimeAccount::stop(double step_end, std::int64_t step, TimePart rest,
                       std::optional<TimePart> slowdown) {
  const auto base = std::exchange(base_, std::nullopt);
  // A replicated actor's calls are useful, also those after its last step.
  if (served_at_ > counted_) {
    step_end = std::max(step_end, served_at_);
    if (!base || step <= *base) {
      parts_[TimePart::useful_steps] += advance(step_end, step);
      waiting_ = rest;
    }
  }
  // Without a step, the wait before it goes on.
  if (!base || step <= *base || step_end < counted_) return;
  const auto steps = static_cast<double>(step - *base);
  double step_seconds = advance(step_end, step) / steps;
  if (!slowdown) {
    usual_step_seconds_ = step_seconds;
  } else if (usual_step_seconds_ && step_seconds > *usual_step_seconds_) {
    parts_[*slowdown] += steps * (step_seconds - *usual_step_seconds_);
    step_seconds = *usual_step_seconds_;
  }
  parts_[TimePart::useful_steps] += steps * step_seconds;
  useful_.push_back({*base, step, step_seconds});
  waiting_ = rest;
}

double TimeAccount::seconds_lost() const {
  double lost = 0;
  for (const auto& [part, seconds] : parts_)
    if (part >= TimePart::detection) lost += seconds;
  return lost;
}

std::optional<double> TimeAccount::goodput() const {
  if (useful_.empty()) return std::nullopt;
  const auto waited = parts_.find(TimePart::waiting_for_calls);
  const double wanted = counted_ - (waited != parts_.end() ? waited->second : 0);
  return wanted > 0 ? parts_.at(TimePart::useful_steps) / wanted : 1;
}

}  // namespace teson::report

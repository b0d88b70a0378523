#include "teson/quorum/patience.h"

#include <algorithm>
#include <utility>

namespace teson::quorum {
namespace {

/// A step may take a hundred times the usual, with a margin for the error of that estimate.
constexpr int usual_steps_max = 120;
constexpr int doublings_max = 10;

}  // namespace

void Patience::on_pause(Duration pause) {
  longest_pause_ = std::max(longest_pause_, pause);
}

void Patience::on_epoch(std::int64_t step, Instant now) {
  // A step that is under way goes on in the new epoch.
  if (std::exchange(step_, step) != step || stepped_at_ == Instant{}) stepped_at_ = now;
}

// The estimate at most doubles per step, so one slow step does not become the usual.
void Patience::on_step(std::int64_t step, Instant now) {
  if (step <= step_) return;
  const Instant before = std::exchange(stepped_at_, now);
  const std::int64_t steps = step - std::exchange(step_, step);
  if (before == Instant{}) return;
  const Duration took = std::max(now - before, Duration()) / steps;
  usual_step_ = usual_step_ == Duration() ? took : std::min(took, 2 * usual_step_);
}

void Patience::on_waiting(Duration time) {
  if (stepped_at_ != Instant{}) stepped_at_ += time;
}

void Patience::on_hang(std::int64_t step, const std::set<std::uint64_t>& stalled,
                       bool was_long_wait) {
  if (std::exchange(hang_step_, step) != step) {
    stalled_ = stalled;
    waited_.clear();
    long_waits_ = 0;
  }
  if (!was_long_wait) return;
  waited_ = stalled;
  long_waits_ = std::min(long_waits_ + 1, doublings_max);
}

// The time before still counts, or a busy host's short sleeps would hide a hang for ever.
void Patience::excuse(Duration slept, Instant now, std::initializer_list<Instant*> starts,
                      Instant& announced) const {
  const Instant announced_before = announced;
  for (Instant* const start : starts) {
    const bool is_announced = *start == announced_before;
    *start = std::min(*start + slept + bounds_.silent(), now);
    if (is_announced) announced = *start;
  }
}

Duration Patience::long_wait(std::int64_t step) const {
  const Duration first =
      std::max({bounds_.long_wait(), usual_steps_max * usual_step_, short_wait(Phase::script)});
  return step == hang_step_ ? first * (1 << long_waits_) : first;
}

}  // namespace teson::quorum

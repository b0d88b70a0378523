#include "teson/job/spikes.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "teson/job/records.h"
#include "teson/job/summary.h"

namespace teson::job {
namespace {

// Ratios are compared, since gradient norms and small losses have long tails towards high values.
Spike::Value judge_and_add(std::deque<double>& logarithms, double value, double ratio_min) {
  constexpr std::ptrdiff_t recent_steps = 10, steps_min = 20;
  // With Gaussian noise this is seven standard deviations. A steep descent adds nothing to it.
  constexpr double noise_quantile = 0.95, noise_factor = 3;
  const auto recent = logarithms.end() - std::min(recent_steps, std::ssize(logarithms));
  const double usual = quantile({recent, logarithms.end()}, 0.5).value_or(NAN);
  Spike::Value judged{.found = value, .usual = std::exp(usual)};
  if (!std::isfinite(value)) return judged;
  if (value <= 0) {
    // The ratios of a loss that changes its sign, as in reinforcement learning, mean nothing.
    if (value < 0) logarithms.clear();
    return judged;
  }
  const double rise = std::log(value) - usual;
  // Few steps say little about the noise, so the rise must be larger.
  const double filled = static_cast<double>(logarithms.size()) / SpikeDetector::window;
  if (std::ssize(logarithms) >= steps_min && rise * filled > std::log(ratio_min)) {
    std::vector<double> changes;
    for (std::size_t i = 1; i < logarithms.size(); ++i)
      changes.push_back(logarithms[i] - logarithms[i - 1]);
    judged.is_high = rise > noise_factor * quantile(std::move(changes), noise_quantile).value_or(0);
  }
  logarithms.push_back(std::log(value));
  if (logarithms.size() > SpikeDetector::window) logarithms.pop_front();
  return judged;
}

}  // namespace

std::optional<Spike> SpikeDetector::add(const StepRecord& step) {
  constexpr double loss_ratio_min = 1.1, norm_ratio_min = 3;
  constexpr std::int64_t gap_max = 5;
  Spike spike{step.step, judge_and_add(losses_, step.loss, loss_ratio_min),
              judge_and_add(norms_, step.gradient_norm, norm_ratio_min)};
  if (step.skipped || step.has_diverged()) {
    spike.loss.is_high |= !std::isfinite(step.loss);
    spike.gradient_norm.is_high = true;
  }
  if (!spike.loss.is_high && !spike.gradient_norm.is_high) return std::nullopt;
  const auto before = std::exchange(last_high_, step.step);
  return before && step.step - *before <= gap_max ? std::nullopt : std::optional(spike);
}

std::vector<Spike> find_spikes(std::span<const StepRecord> steps) {
  SpikeDetector detector;
  std::vector<Spike> spikes;
  for (const StepRecord& step : steps)
    if (const auto spike = detector.add(step)) spikes.push_back(*spike);
  return spikes;
}

}  // namespace teson::job

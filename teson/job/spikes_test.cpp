#include "teson/job/spikes.h"

#include <cmath>
#include <random>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/job/records.h"

namespace teson::job {
namespace {

// The loss falls from 6 to 2. The noise is log-normal, and four times as wide in the gradient norm.
std::vector<StepRecord> noisy_run(std::int64_t length, double sigma) {
  std::mt19937 engine(1);
  std::normal_distribution<double> noise(0, sigma);
  std::vector<StepRecord> steps;
  for (std::int64_t step = 1; step <= length; ++step) {
    const double loss = 2 + 4 * std::exp(-static_cast<double>(step) / 30);
    steps.push_back({.step = step,
                     .loss = loss * std::exp(noise(engine)),
                     .gradient_norm = std::exp(4 * noise(engine))});
  }
  return steps;
}

std::vector<std::int64_t> spike_steps(const std::vector<StepRecord>& steps) {
  std::vector<std::int64_t> found;
  for (const Spike& spike : find_spikes(steps))
    found.push_back(spike.step);
  return found;
}

TEST(Spikes, noise_of_any_width_is_none) {
  for (const double sigma : {0.001, 0.03, 0.3})
    EXPECT_THAT(spike_steps(noisy_run(5000, sigma)), testing::IsEmpty()) << sigma;
}

TEST(Spikes, a_jump_is_found_at_its_first_step_and_says_what_jumped) {
  auto steps = noisy_run(400, 0.01);
  steps[199].loss = 2.5;
  steps[201].loss = 4;
  steps[249].gradient_norm = 5;
  for (std::size_t i = 299; i < steps.size(); ++i)
    steps[i].loss += 3;  // and it never recovers
  ASSERT_THAT(spike_steps(steps), testing::ElementsAre(200, 250, 300));
  const auto spikes = find_spikes(steps);
  EXPECT_TRUE(spikes[0].loss.is_high && !spikes[0].gradient_norm.is_high);
  EXPECT_TRUE(!spikes[1].loss.is_high && spikes[1].gradient_norm.is_high);
  EXPECT_EQ(spikes[0].loss.found, 2.5);
  EXPECT_NEAR(spikes[0].loss.usual, 2, 0.03);
}

TEST(Spikes, a_steep_descent_does_not_hide_the_spike_after_it) {
  auto steps = noisy_run(60, 0.01);
  for (StepRecord& step : steps)
    step.loss = 1 + 50 * std::pow(0.8, step.step);
  steps[44].loss = 1.3;
  EXPECT_THAT(spike_steps(steps), testing::ElementsAre(45));
}

TEST(Spikes, a_diverged_or_skipped_step_is_one_but_no_loss_or_a_scalers_overflow_is_not) {
  auto steps = noisy_run(100, 0.01);
  steps[1].loss = steps[1].gradient_norm = NAN;
  steps[39].loss = NAN;
  steps[59].gradient_norm = steps[79].gradient_norm = INFINITY;
  steps[79].skipped = true;
  EXPECT_THAT(spike_steps(steps), testing::ElementsAre(2, 80));
}

TEST(Spikes, a_loss_around_zero_has_none) {
  auto steps = noisy_run(1000, 0.01);
  for (StepRecord& step : steps)
    step.loss -= 2;
  EXPECT_THAT(spike_steps(steps), testing::IsEmpty());
}

}  // namespace
}  // namespace teson::job

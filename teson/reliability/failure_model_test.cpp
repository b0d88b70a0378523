#include "teson/reliability/failure_model.h"

#include <cmath>
#include <random>

#include <gtest/gtest.h>

namespace teson::reliability {
namespace {

// Hosts that have run for ten mean lifetimes when somebody begins to look on. `others`: neighbours
// that each failure takes with it.
FailureHistory synthetic(int hosts, double hours, double mean, double shape, int others) {
  std::mt19937_64 random(1);
  std::weibull_distribution<double> lifetime(shape, mean / std::tgamma(1 + 1 / shape));
  FailureHistory history{.hosts = hosts, .hours = hours};
  for (int host = 0; host < hosts; ++host) {
    for (double hour = -10 * mean + lifetime(random); hour < hours; hour += lifetime(random)) {
      for (int i = 0; hour >= 0 && i <= others; ++i)
        history.failures.push_back({hour, (host + i) % hosts});
    }
  }
  return history;
}

TEST(Fit, finds_the_rate_again) {
  const auto fitted = fit(synthetic(256, 2400, 2000, 1, 0));
  ASSERT_TRUE(fitted) << fitted.error().message;
  EXPECT_LT(fitted->rate.low, 0.0005);
  EXPECT_GT(fitted->rate.high, 0.0005);
  EXPECT_NEAR(fitted->model.rate, 0.0005, 0.0001);
  EXPECT_NEAR(fitted->model.burst, 1, 0.02);
}

TEST(Fit, finds_the_shape_again) {
  for (const double shape : {0.6, 1.0, 2.0}) {
    const auto fitted = fit(synthetic(1000, 4000, 1000, shape, 0));
    ASSERT_TRUE(fitted);
    EXPECT_TRUE(fitted->shape_is_known);
    EXPECT_NEAR(fitted->model.shape, shape, 0.05 * shape);
    EXPECT_NEAR(fitted->model.rate, 0.001, 0.00005);
  }
}

TEST(Fit, finds_bursts_again_and_takes_no_chance_for_one) {
  const auto fitted = fit(synthetic(1000, 2000, 2000, 1, 3));
  ASSERT_TRUE(fitted);
  EXPECT_NEAR(fitted->model.burst, 4, 0.1);
  EXPECT_NEAR(fitted->model.rate, 0.002, 0.0002);
  // Fifty failures an hour: one in seven follows another within ten seconds.
  EXPECT_NEAR(fit(synthetic(10'000, 200, 200, 1, 0))->model.burst, 1, 0.02);
}

TEST(Fit, of_few_failures_tells_no_shape) {
  const auto fitted = fit(synthetic(16, 2000, 2000, 0.5, 0));
  ASSERT_TRUE(fitted);
  EXPECT_FALSE(fitted->shape_is_known);
  EXPECT_EQ(fitted->model.shape, 1);
  EXPECT_FALSE(fit({.hosts = 16, .hours = 100}));
}

TEST(Bounds, of_counts_are_garwoods) {
  // Garwood, Biometrika 28 (1936), table 1.
  EXPECT_EQ(bounds_of_count(0).low, 0);
  EXPECT_NEAR(bounds_of_count(0).high, 3.69, 0.005);
  EXPECT_NEAR(bounds_of_count(10).low, 4.80, 0.005);
  EXPECT_NEAR(bounds_of_count(10).high, 18.39, 0.005);
}

TEST(Fit, finds_no_burst_without_a_time_of_day) {
  const FailureHistory history{
      .hosts = 10, .hours = 240, .failures = {{240, 1}, {240, 2}}, .has_time_of_day = false};
  const FailureModel model = fit(history).value().model;
  EXPECT_EQ(model.burst, 1);
  EXPECT_DOUBLE_EQ(model.rate, 2.0 / (10 * 240));
}

}  // namespace
}  // namespace teson::reliability

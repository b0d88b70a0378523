#include "teson/model/internal/balanced_launches.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <queue>
#include <random>

#include <gtest/gtest.h>

namespace teson::model {
namespace {

using Lengths = std::vector<std::int64_t>;
constexpr std::int64_t simulated_sms = 132, simulated_heads = 32;

// Plays through the grid of flash_bwd_launch_template.h: each thread block goes to the first free
// SM, and takes every `splits`-th block of keys with the queries from there on. In tiles.
std::int64_t simulated_time(std::span<const std::int64_t> lengths) {
  const std::int64_t splits = (simulated_sms - 1) / (std::ssize(lengths) * simulated_heads) + 1;
  std::priority_queue<std::int64_t, Lengths, std::greater<>> free_at({}, Lengths(simulated_sms));
  std::int64_t end = 0;
  for (std::int64_t head = 0; head < simulated_heads; ++head) {
    for (const std::int64_t length : lengths) {
      for (std::int64_t split = 0; split < splits; ++split) {
        std::int64_t time = free_at.top();
        for (std::int64_t keys = split; keys * 128 < length; keys += splits)
          time += (length + 127) / 128 - keys;
        free_at.pop();
        free_at.push(time);
        end = std::max(end, time);
      }
    }
  }
  return end + 5;
}

// The time in one launch, and in balanced ones.
std::pair<double, double> simulated_times(const Lengths& lengths) {
  Lengths offsets{0};
  std::partial_sum(lengths.begin(), lengths.end(), std::back_inserter(offsets));
  std::int64_t time = 0;
  std::size_t first = 0;
  for (const std::size_t count : balanced_launches(offsets, simulated_heads, 0)) {
    time += simulated_time(std::span(lengths).subspan(first, count));
    first += count;
  }
  EXPECT_EQ(first, lengths.size());
  return {simulated_time(lengths), time};
}

TEST(BalancedLaunches, a_long_document_among_short_ones_takes_less_than_half_the_time) {
  const auto [before, after] = simulated_times({100, 60, 7800, 132, 100});
  EXPECT_LT(after, 0.5 * before);
  RecordProperty("ratio", std::to_string(after / before));
}

TEST(BalancedLaunches, short_documents_stay_together_up_to_the_limit_of_a_launch) {
  Lengths offsets;
  for (std::int64_t i = 0; i <= 300; ++i)
    offsets.push_back(50 * i);
  EXPECT_EQ(balanced_launches(std::span(offsets).first(257), 32, 0).size(), 1);
  EXPECT_EQ(balanced_launches(offsets, 32, 0).size(), 2);
}

// Two rows of 8,192 tokens, filled with log-normal documents whose median has 600.
TEST(BalancedLaunches, packed_rows_are_faster_on_average_and_never_much_slower) {
  std::mt19937 random(1);
  std::lognormal_distribution<double> length(std::log(600), 1.4);
  double all_before = 0, all_after = 0;
  for (int batch = 0; batch < 100; ++batch) {
    Lengths lengths;
    for (std::int64_t tokens = 0; tokens < 2 * 8192; tokens += lengths.back())
      lengths.push_back(std::min(std::int64_t(length(random)) + 1, 8192 - tokens % 8192));
    const auto [before, after] = simulated_times(lengths);
    EXPECT_LT(after, 1.1 * before) << batch;
    all_before += before;
    all_after += after;
  }
  EXPECT_LT(all_after, 0.8 * all_before);
  RecordProperty("ratio", std::to_string(all_after / all_before));
}

}  // namespace
}  // namespace teson::model

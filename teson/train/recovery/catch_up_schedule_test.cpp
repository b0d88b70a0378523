#include "teson/train/recovery/catch_up_schedule.h"

#include <chrono>
#include <cmath>
#include <deque>
#include <vector>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

using Advice = CatchUpSchedule::Advice;

constexpr std::size_t mebibyte = std::size_t{1} << 20;
constexpr std::size_t schedule_slices = 300;

/// One donor whose steps take a second, behind a link that carries `capacity` gradients a step.
class SlowLink {
 public:
  explicit SlowLink(double capacity)
      : bytes_per_second_(capacity * static_cast<double>(schedule_slices * mebibyte)) {}

  /// Returns how many steps ended before the advice changed.
  int follow() {
    schedule.on_step(1, step_, false, instant());
    while (schedule.advice() == Advice::follow && step_ < 1000) {
      while (const auto slice = schedule.next_request(1, false))
        requests_.push_back(*slice);
      if (requests_.empty()) seconds_ = step_ + 1;
      if (seconds_ >= step_ + 1) {
        schedule.on_step(1, ++step_, false, instant());
        continue;
      }
      const std::size_t slice = requests_.front();
      requests_.pop_front();
      const bool is_gradient = step_ > 0 && sent_at_[slice] == step_ - 1;
      sent_at_[slice] = step_;
      seconds_ += static_cast<double>((is_gradient ? 1 : 3) * mebibyte) / bytes_per_second_;
      EXPECT_TRUE(schedule.on_answer(1, slice, is_gradient, instant()));
    }
    return step_;
  }

  CatchUpSchedule schedule{std::vector<std::size_t>(schedule_slices, mebibyte)};

 private:
  Instant instant() const {
    return Instant{std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds_))};
  }

  double bytes_per_second_, seconds_ = 0;
  int step_ = 0;
  std::deque<std::size_t> requests_;
  std::vector<int> sent_at_ = std::vector<int>(schedule_slices, -1);
};

// After k steps a fraction C (1 - (2/3)^k) of the slices is up to date.
TEST(CatchUpSchedule, a_link_that_carries_more_than_a_gradient_a_step_catches_up) {
  for (const double capacity : {1.2, 1.5, 2.0, 4.0}) {
    SlowLink link(capacity);
    const double steps = std::ceil(std::log(1 - 1 / capacity) / std::log(2.0 / 3));
    const int step = link.follow();
    EXPECT_EQ(step, steps) << capacity;
    EXPECT_EQ(link.schedule.advice(), Advice::enter);
    EXPECT_EQ(link.schedule.missing_bytes(step), schedule_slices * mebibyte) << "one gradient";
  }
}

TEST(CatchUpSchedule, a_slower_link_stalls_and_tells_what_is_left) {
  SlowLink link(0.5);
  const int step = link.follow();
  EXPECT_LT(step, 12);
  EXPECT_EQ(link.schedule.advice(), Advice::stalled);
  const auto gradient = static_cast<double>(schedule_slices * mebibyte);
  // Half of the slices need a gradient, and the others their three arrays.
  EXPECT_NEAR(static_cast<double>(link.schedule.missing_bytes(step)) / gradient, 0.5 + 1.5, 0.06);
  EXPECT_NEAR(link.schedule.bandwidth() / gradient, 0.5, 0.001);
}

TEST(CatchUpSchedule, a_lost_donors_slices_are_fetched_from_another) {
  CatchUpSchedule schedule({4, 4, 4});
  schedule.on_step(1, 7, false, {});
  schedule.on_step(2, 7, false, {});
  ASSERT_EQ(schedule.next_request(1, false), 0);
  ASSERT_EQ(schedule.next_request(2, false), 1);
  ASSERT_EQ(schedule.next_request(1, false), 2);
  ASSERT_TRUE(schedule.on_answer(1, 0, false, {}));
  ASSERT_TRUE(schedule.on_answer(2, 1, false, {}));
  schedule.on_lost(1);
  EXPECT_FALSE(schedule.on_answer(1, 2, false, {}));
  for (const std::size_t slice : {0U, 2U}) {
    ASSERT_EQ(schedule.next_request(2, false), slice);
    EXPECT_FALSE(schedule.on_answer(2, slice, true, {})) << "there is nothing to apply it to";
    EXPECT_FALSE(schedule.is_level(7));
    ASSERT_TRUE(schedule.on_answer(2, slice, false, {}));
  }
  EXPECT_TRUE(schedule.is_level(7));
}

TEST(CatchUpSchedule, fetching_a_lost_donors_slices_again_is_no_stall) {
  CatchUpSchedule schedule(std::vector<std::size_t>(10, 4));
  const auto fetch = [&](std::uint64_t donor, int slices) {
    for (int i = 0; i < slices; ++i)
      ASSERT_TRUE(
          schedule.on_answer(donor, schedule.next_request(donor, false).value(), false, {}));
  };
  schedule.on_step(1, 0, false, {});
  fetch(1, 9);
  schedule.on_step(1, 1, false, {});
  schedule.on_lost(1);
  for (int step = 1; step <= 10; ++step) {
    schedule.on_step(2, step, false, {});
    fetch(2, step);
  }
  schedule.on_step(2, 11, false, {});
  EXPECT_EQ(schedule.advice(), Advice::enter);
}

TEST(CatchUpSchedule, nobody_enters_after_the_last_step) {
  CatchUpSchedule schedule({4});
  schedule.on_step(1, 7, false, {});
  ASSERT_TRUE(schedule.on_answer(1, schedule.next_request(1, false).value(), false, {}));
  schedule.on_step(1, 8, true, {});
  EXPECT_EQ(schedule.advice(), Advice::follow);
}

}  // namespace
}  // namespace teson::train

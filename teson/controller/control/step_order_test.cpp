#include "teson/controller/control/step_order.h"

#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

class StepOrderTest : public testing::Test {
 protected:
  using Steps = std::vector<std::int64_t>;

  static Steps steps_of(const std::vector<job::StepReport>& reports) {
    Steps steps;
    for (const job::StepReport& report : reports)
      steps.push_back(report.step.step);
    return steps;
  }
  std::vector<job::StepReport> arrives(std::int64_t step, std::uint64_t incarnation = 1) {
    job::StepReport report;
    report.committed = time += 1ms;
    report.incarnation = incarnation;
    report.step.step = step;
    return order.add(report);
  }

  StepOrder order;
  Instant time{};
};

TEST_F(StepOrderTest, a_replica_that_joined_later_does_not_hide_the_first_step) {
  EXPECT_EQ(steps_of(arrives(2)), Steps{});
  EXPECT_EQ(steps_of(arrives(3)), Steps{});
  EXPECT_FALSE(order.has_reached(3));
  const auto reports = arrives(1);
  ASSERT_EQ(steps_of(reports), (Steps{1, 2, 3}));
  EXPECT_EQ(reports.back().committed, time);
  EXPECT_TRUE(order.has_reached(3));
  EXPECT_EQ(steps_of(arrives(2)), Steps{2});  // it tells that its replica is back
  EXPECT_EQ(steps_of(arrives(4)), Steps{4});
}

TEST_F(StepOrderTest, a_gap_is_filled_or_given_up_after_ten_seconds) {
  arrives(1);
  EXPECT_EQ(steps_of(arrives(3)), Steps{});
  EXPECT_EQ(steps_of(arrives(2)), (Steps{2, 3}));
  arrives(6);
  arrives(7);
  EXPECT_EQ(steps_of(order.release(time + 9s)), Steps{});
  EXPECT_EQ(steps_of(order.release(time + 10s)), (Steps{6, 7}));
}

TEST_F(StepOrderTest, a_history_begins_after_a_checkpoint) {
  order.loaded(40);
  EXPECT_TRUE(order.has_reached(40));  // a session with nothing left to train
  EXPECT_EQ(steps_of(arrives(42)), Steps{});
  EXPECT_EQ(steps_of(arrives(41)), (Steps{41, 42}));
  arrives(45);
  order.loaded(20);
  EXPECT_EQ(steps_of(arrives(22, 2)), Steps{45});
  EXPECT_EQ(steps_of(arrives(43, 1)), Steps{});
  EXPECT_EQ(steps_of(arrives(21, 2)), (Steps{21, 22}));
}

}  // namespace
}  // namespace teson::controller

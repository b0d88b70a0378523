#include "teson/controller/control/first_start.h"

#include <chrono>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using Verdict = FirstStart::Verdict;

TEST(FirstStart, the_job_is_blamed_once_every_replica_has_failed_and_there_is_no_spare) {
  FirstStart start(2, 2);
  start.failed(0, "a", "no GPU");
  start.failed(0, "a", "no GPU");
  EXPECT_EQ(start.judge(0, false, {}), Verdict::wait);
  start.failed(1, "b", "no GPU");
  EXPECT_EQ(start.judge(0, false, {}), Verdict::blame_job);
  EXPECT_THAT(start.take_abandoned(), testing::IsEmpty());
}

TEST(FirstStart, a_single_replica_is_tried_on_a_spare_and_must_fail_there_too) {
  FirstStart start(1, 2);
  start.failed(0, "a", "no GPU");
  EXPECT_EQ(start.judge(1, false, {}), Verdict::try_spares);
  EXPECT_EQ(start.judge(0, false, {}), Verdict::wait);
  start.failed(0, "spare", "no GPU");
  EXPECT_EQ(start.judge(0, false, {}), Verdict::blame_job);
}

TEST(FirstStart, hosts_that_were_left_for_a_spare_are_named_once) {
  FirstStart start(1, 1);
  start.failed(0, "a", "no GPU");
  ASSERT_EQ(start.judge(1, false, {}), Verdict::try_spares);
  EXPECT_THAT(start.take_abandoned(), testing::ElementsAre(testing::Pair("a", "no GPU")));
  EXPECT_THAT(start.take_abandoned(), testing::IsEmpty());
}

TEST(FirstStart, a_mistake_is_not_tried_on_every_spare) {
  FirstStart start(1, 1);
  for (const char* host : {"a", "b"}) {
    start.failed(0, host, "no such module");
    EXPECT_EQ(start.judge(10, false, {}), Verdict::try_spares) << host;
  }
  start.failed(0, "c", "no such module");
  EXPECT_EQ(start.judge(10, true, {}), Verdict::blame_job);
}

TEST(FirstStart, a_spare_that_never_gets_the_replica_is_not_tried_for_ever) {
  FirstStart start(1, 1);
  for (const Verdict verdict : {Verdict::try_spares, Verdict::try_spares, Verdict::blame_job}) {
    start.failed(0, "a", "no GPU");
    EXPECT_EQ(start.judge(1, false, {}), verdict);
  }
}

TEST(FirstStart, a_spare_that_may_be_joining_is_awaited_for_ten_seconds) {
  FirstStart start(1, 1);
  start.failed(0, "a", "no GPU");
  const Instant began(std::chrono::hours(1));
  EXPECT_EQ(start.judge(0, true, began), Verdict::wait);
  EXPECT_EQ(start.judge(0, true, began + std::chrono::seconds(9)), Verdict::wait);
  EXPECT_EQ(start.judge(0, true, began + std::chrono::seconds(10)), Verdict::blame_job);
}

}  // namespace
}  // namespace teson::controller

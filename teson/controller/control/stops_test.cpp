#include "teson/controller/control/stops.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;
using testing::HasSubstr;

TEST(StopsTest, sigterm_allows_the_grace_period_and_no_more) {
  TestParts parts;
  parts.stops.on_signal(SIGTERM);
  EXPECT_EQ(parts.calls(), TestParts::Calls{"stop"});
  EXPECT_EQ(parts.stops.deadline(), now() + 10s);
  parts.journal->saving(7);
  parts.stops.enforce_grace(now() + 9s);
  ASSERT_FALSE(parts.stops.has_ended());
  parts.stops.enforce_grace(now() + 10s);
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("step 7 was not written within 10 s"));
  EXPECT_EQ(parts.workers.signals, (std::map<int, int>{{0, SIGKILL}, {1, SIGKILL}}));
}

TEST(StopsTest, the_second_interrupt_ends_at_once_but_the_time_limit_is_no_first) {
  TestParts parts;
  parts.stops.end_after(now() + 1min);
  parts.stops.look_at_limits();
  EXPECT_FALSE(parts.stops.is_stopping());
  parts.clock.advance(1min);
  parts.stops.look_at_limits();
  EXPECT_TRUE(parts.stops.is_stopping() && parts.stops.time_is_over());
  parts.stops.on_signal(SIGINT);
  ASSERT_FALSE(parts.stops.has_ended());
  parts.stops.on_signal(SIGINT);
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("interrupted twice"));
}

TEST(StopsTest, an_interrupt_waits_without_a_limit_only_while_a_quorum_is_left) {
  TestParts parts;
  parts.stops.on_signal(SIGINT);
  ASSERT_FALSE(parts.exits(1));
  parts.stops.limit_wait_for_quorum(1);
  parts.stops.enforce_grace(now() + 1h);
  ASSERT_FALSE(parts.stops.has_ended());
  parts.stops.limit_wait_for_quorum(2);
  parts.stops.enforce_grace(now() + 10s);
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("no step boundary came"));
}

TEST(StopsTest, a_signal_before_the_first_step_waits_for_nothing) {
  TestParts parts({.has_started = false});
  parts.stops.on_signal(SIGTERM);
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_EQ(parts.stops.outcome().kind, job::EndKind::stopped);
}

TEST(StopsTest, survivors_of_a_failure_save_however_slow_the_disk_is) {
  TestParts parts;
  ASSERT_TRUE(parts.exits(1));
  parts.stops.give_up("it cannot go on");
  EXPECT_FALSE(parts.restarter.any_is_due(now() + 1h));
  parts.journal->saving(2);
  parts.stops.enforce_grace(now() + 1h);
  ASSERT_FALSE(parts.stops.has_ended());
  parts.stops.end({.kind = job::EndKind::stopped, .step = 2});
  EXPECT_EQ(parts.stops.outcome().kind, job::EndKind::failed);
  EXPECT_EQ(parts.stops.outcome().reason, "it cannot go on");
  EXPECT_EQ(parts.stops.outcome().step, 2);
}

TEST(StopsTest, a_job_stops_before_its_allocation_ends_and_is_not_requeued_in_vain) {
  TestParts parts({.has_scheduler = true});
  parts.stops.look_up_allocation_end();
  parts.scheduler.end += 1h;  // somebody extends it
  parts.clock.advance(1h);
  parts.stops.look_at_limits();
  EXPECT_FALSE(parts.stops.is_stopping());
  parts.clock.advance(1h - 15s);
  parts.stops.look_at_limits();
  EXPECT_TRUE(parts.stops.wants_requeue());
  EXPECT_EQ(parts.stops.deadline(), parts.scheduler.end - 10s);
  parts.stops.end({.kind = job::EndKind::stopped});
  parts.stops.refuse_futile_requeue(/*saved_before=*/0);
  EXPECT_EQ(parts.stops.outcome().kind, job::EndKind::failed);
}

}  // namespace

}  // namespace teson::controller

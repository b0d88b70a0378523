#include "teson/controller/telemetry/alerts.h"

#include <gtest/gtest.h>

#include "teson/base/test_clock.h"
#include "teson/job/event_fields.h"

namespace teson::controller {
namespace {

TEST(AlertsTest, a_storm_is_summed_up_and_hides_neither_a_host_nor_another_kind) {
  TestClock clock;
  Alerts alerts(std::chrono::minutes(10));
  for (int i = 0; i < 1000; ++i) {
    alerts.add(job::EventRecord{.kind = job::EventKind::evidence, .host = std::to_string(i % 7)});
    EXPECT_EQ(alerts.take_due().size(), i == 0 ? 1U : 0U);
  }
  alerts.add(job::EventRecord{
      .kind = job::EventKind::warning, .step = 3, .topic = job::Topic::checkpoint_failed});
  EXPECT_EQ(alerts.take_due().at(0).event, "checkpoint_failed");
  clock.advance(std::chrono::minutes(1));
  const Alert sum = alerts.take_due().at(0);
  EXPECT_EQ(sum.count, 999);
  EXPECT_EQ(sum.hosts.size(), 7U);
}

TEST(AlertsTest, a_stall_is_told_ever_more_seldom_and_slow_steps_get_longer) {
  TestClock clock;
  Alerts alerts(std::chrono::minutes(10));
  const auto minutes_with_alerts = [&] {
    std::vector<int> minutes;
    for (int minute = 1; minute <= 60; ++minute) {
      clock.advance(std::chrono::minutes(1));
      if (!alerts.take_due().empty()) minutes.push_back(minute);
    }
    return minutes;
  };
  alerts.add(job::EventRecord{.kind = job::EventKind::started});
  EXPECT_EQ(minutes_with_alerts(), (std::vector{10, 20, 40}));
  alerts.add(job::StepRecord{.step = 1, .seconds = 600});
  EXPECT_EQ(minutes_with_alerts(), std::vector{50});
}

TEST(AlertsTest, an_idle_replicated_actor_has_stalled_only_once_it_is_silent) {
  TestClock clock;
  Alerts alerts(std::chrono::minutes(10));
  alerts.add(job::EventRecord{.kind = job::EventKind::started});
  for (int minute = 0; minute < 300; ++minute) {
    clock.advance(std::chrono::minutes(1));
    alerts.served();
    EXPECT_TRUE(alerts.take_due().empty());
  }
  clock.advance(std::chrono::minutes(10));
  EXPECT_EQ(alerts.take_due().at(0).event, "no_progress");
}

}  // namespace
}  // namespace teson::controller

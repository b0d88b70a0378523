#include "teson/cluster/torchrun/restart_timer.h"

#include <chrono>

#include <gtest/gtest.h>

namespace teson::cluster::torchrun {
namespace {

using namespace std::chrono_literals;

TEST(RestartTimer, the_phases_of_two_attempts_add_up_to_the_time_between_two_steps) {
  using enum RestartTimer::Phase;
  const Instant last_step(1000s);
  RestartTimer timer(last_step);
  timer.enter(detection, last_step + 60s);
  timer.enter(teardown, last_step + 120s);
  timer.enter(host_tests, last_step + 125s);
  timer.enter(teardown, last_step + 155s);
  timer.enter(start_up, last_step + 156s);
  timer.on_started_up(last_step + 170s);
  timer.enter(teardown, last_step + 180s);  // The second attempt fails while it loads.
  timer.enter(start_up, last_step + 184s);
  timer.on_started_up(last_step + 200s);
  const job::RestartPhases expected{{"detection", 120s}, {"teardown", 10s}, {"host tests", 30s},
                                    {"start-up", 40s},   {"loading", 7s},   {"first step", 82s}};
  EXPECT_EQ(timer.phases(last_step + 207s, last_step + 289s), expected);
}

}  // namespace
}  // namespace teson::cluster::torchrun

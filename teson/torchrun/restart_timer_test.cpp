#include "teson/torchrun/restart_timer.h"

#include <chrono>

#include <gtest/gtest.h>

namespace teson::torchrun {
namespace {

using namespace std::chrono_literals;

TEST(RestartTimer, the_phases_of_two_attempts_add_up_to_the_delay_of_the_next_step) {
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
  EXPECT_EQ(timer.phases(last_step + 207s, last_step + 295s, 6s), expected);
}

TEST(RestartTimer, the_usual_time_of_a_step_is_no_cost_wherever_it_is_spent) {
  const Instant last_step(1000s);
  RestartTimer timer(last_step);
  // A step takes 30 s, of which 20 go to its batch. The job dies 5 s into a batch.
  timer.enter(RestartTimer::Phase::start_up, last_step + 5s);
  timer.on_started_up(last_step + 100s);
  Duration sum{};
  for (const auto& [name, time] : timer.phases(last_step + 120s, last_step + 130s, 30s))
    sum += time;
  EXPECT_EQ(sum, 100s);
}

}  // namespace
}  // namespace teson::torchrun

#include "teson/controller/control/checkpoint_timer.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::controller {
namespace {

Instant second(int number) {
  return Instant(std::chrono::seconds(number));
}

// The steps, of one second each, that get a checkpoint when a write takes `write_seconds`.
std::vector<int> saved_steps(const std::string& settings, int steps, int write_seconds) {
  const FailureRate rate;
  CheckpointTimer timer(job::parse_config(settings, "job").value(), rate);
  timer.entered(1000);
  std::vector<int> saved;
  for (int step = 0; step < steps; ++step) {
    if (timer.committed(step, 1, second(step))) saved.push_back(step + 1);
    if (!saved.empty() && step == saved.back() + write_seconds)
      timer.ended(saved.back(), true, second(step));
  }
  return saved;
}

struct TimedRun {
  int last_pause = 0;  // in seconds, from the end of one checkpoint to the next request
  int validations = 0;
};

// Each write of 20 s delays so many of the steps of one second by one more.
TimedRun timed_run(const FailureRate& rate, int slow_steps) {
  CheckpointTimer timer(job::parse_config("train.evaluate_batches = 0", "job").value(), rate);
  timer.entered(1000);
  TimedRun run;
  int ended = 0;
  for (int step = 0, clock = 0; clock < 13'000;) {
    if (!timer.committed(++step, 1, second(++clock))) continue;
    run.last_pause = clock - ended;
    const int saved = ++step;
    timer.committed(saved, 1, second(++clock));
    for (ended = clock + 20; clock < ended;) {
      clock += ++step - saved <= slow_steps ? 2 : 1;
      timer.committed(step, 1, second(clock));
    }
    run.validations += timer.ended(saved, true, second(clock)) ? 1 : 0;
  }
  return run;
}

TEST(CheckpointTimer, the_stall_and_the_failure_rate_set_the_interval) {
  // A thousand failures in as many hours outweigh the few calm hours that follow.
  FailureRate hourly(2000, {}, second(-3'600'000));
  for (int failure = 0; failure < 1004; ++failure)
    hourly.add_failure();
  EXPECT_EQ(timed_run(hourly, 0).last_pause, 80);   // four writes
  EXPECT_EQ(timed_run(hourly, 2).last_pause, 120);  // the root of 2 × 2 × 3,600
  EXPECT_EQ(timed_run(hourly, 8).last_pause, 240);
  EXPECT_EQ(timed_run(FailureRate(), 3).last_pause, 720);  // of 2 × 3 × 86,400
}

TEST(CheckpointTimer, validation_waits_for_sixty_times_a_write) {
  EXPECT_EQ(timed_run(FailureRate(), 0).validations, 13'000 / 1200);
}

TEST(FailureRate, it_counts_rollbacks_but_neither_stops_nor_the_time_between_sessions) {
  using enum job::EventKind;
  const auto at = [](int seconds, job::EventKind kind) {
    return job::EventRecord{.kind = kind, .wall_ns = second(seconds).time_since_epoch().count()};
  };
  job::EventRecord planned = at(9200, resumed);
  planned.is_planned = true;
  FailureRate rate(1,
                   {at(0, started), at(500, resumed), at(1000, finished), at(9000, started),
                    at(9010, resumed), planned, at(9400, resumed)},
                   second(0));
  EXPECT_EQ(rate.mtbf_seconds(second(0)), (120 + 1400) / 2);
  rate.add_failure();
  EXPECT_EQ(rate.mtbf_seconds(second(4480)), 2000);
  EXPECT_EQ(rate.mtbf_seconds(second(4'000'000)), 86'400);
}

TEST(FailureRate, a_calm_record_outweighs_the_rate_that_is_usual_for_so_many_nodes) {
  FailureRate rate(2000, {}, second(0));
  EXPECT_EQ(rate.mtbf_seconds(second(0)), 3600);
  EXPECT_EQ(rate.mtbf_seconds(second(7200)), 10'800);
  // Llama 3 405B had 419 failures in 54 days, or one every 11,135 s.
  for (int failure = 0; failure < 419; ++failure)
    rate.add_failure();
  EXPECT_NEAR(rate.mtbf_seconds(second(54 * 86'400)), 11'135, 50);
}

TEST(CheckpointTimer, free_checkpoints_come_every_30_seconds) {
  EXPECT_THAT(saved_steps("train.evaluate_batches = 0", 70, 0), testing::ElementsAre(31, 62));
}

TEST(CheckpointTimer, the_users_choice_replaces_the_default) {
  EXPECT_THAT(saved_steps("checkpoint.interval = '10s'", 80, 20), testing::ElementsAre(11, 42, 73));
  for (const char* choice :
       {"checkpoint.interval = 'off'", "checkpoint.every = 0", "checkpoint.every = 9"})
    EXPECT_THAT(saved_steps(choice, 1000, 1), testing::IsEmpty()) << choice;
}

TEST(CheckpointTimer, it_measures_the_stall_of_checkpoints_that_it_has_not_asked_for) {
  const FailureRate rate;
  CheckpointTimer timer(job::parse_config("checkpoint.every = 10", "job").value(), rate);
  for (int step = 1; step <= 10; ++step)
    EXPECT_FALSE(timer.committed(step, 1, second(step)));
  timer.committed(11, 1, second(14));
  EXPECT_TRUE(timer.ended(10, true, second(14)));
  timer.committed(12, 1, second(15));
  EXPECT_EQ(timer.stall_seconds(), 3);
}

TEST(CheckpointTimer, a_request_is_repeated_after_a_membership_change) {
  const FailureRate rate;
  CheckpointTimer timer(job::Config(), rate);
  EXPECT_FALSE(timer.committed(1, 1, second(0)));
  EXPECT_TRUE(timer.committed(2, 1, second(100)));
  EXPECT_FALSE(timer.committed(3, 1, second(200)));
  timer.entered(1000);
  EXPECT_TRUE(timer.committed(4, 1, second(201)));
}

TEST(CheckpointTimer, a_replicated_actor_saves_new_calls_once_and_then_rests) {
  const FailureRate rate;
  CheckpointTimer timer(job::parse_config("checkpoint.interval = '60s'", "job").value(), rate);
  std::vector<int> requests;
  for (int clock = 0; clock < 10'000; ++clock) {
    const int calls = clock < 10 ? 0 : clock < 5000 ? 1 : 2;
    if (!timer.served({.calls = calls, .waiting_seconds = 1}, second(clock))) continue;
    requests.push_back(clock);
    timer.ended(std::ssize(requests), true, second(clock));
  }
  EXPECT_THAT(requests, testing::ElementsAre(60, 5000));
}

}  // namespace
}  // namespace teson::controller

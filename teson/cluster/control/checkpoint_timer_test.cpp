#include "teson/cluster/control/checkpoint_timer.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::cluster {
namespace {

Instant second(int number) {
  return Instant(std::chrono::seconds(number));
}

// The steps, of one second each, that get a checkpoint when a write takes `write_seconds`.
std::vector<int> saved_steps(const std::string& settings, int steps, int write_seconds) {
  CheckpointTimer timer(job::parse_config(settings, "job").value());
  timer.entered(1000);
  std::vector<int> saved;
  for (int step = 0; step < steps; ++step) {
    if (timer.committed(step, 1, second(step))) saved.push_back(step + 1);
    if (!saved.empty() && step == saved.back() + write_seconds)
      timer.ended(saved.back(), true, second(step));
  }
  return saved;
}

TEST(CheckpointTimer, by_default_checkpoints_take_one_to_two_percent_of_a_run) {
  constexpr int steps = 200'000;
  for (const int write_seconds : {2, 20, 200}) {
    const auto spent = std::ssize(saved_steps("", steps, write_seconds)) * write_seconds;
    EXPECT_GT(spent, steps / 100) << write_seconds;
    EXPECT_LT(spent, steps / 50) << write_seconds;
  }
  EXPECT_THAT(saved_steps("train.evaluate_batches = 0", 70, 0), testing::ElementsAre(31, 62));
}

TEST(CheckpointTimer, the_users_choice_replaces_the_default) {
  EXPECT_THAT(saved_steps("checkpoint.interval = '10s'", 80, 20), testing::ElementsAre(11, 42, 73));
  for (const char* choice :
       {"checkpoint.interval = 'off'", "checkpoint.every = 0", "checkpoint.every = 9"})
    EXPECT_THAT(saved_steps(choice, 1000, 1), testing::IsEmpty()) << choice;
}

TEST(CheckpointTimer, a_request_is_repeated_after_a_membership_change) {
  CheckpointTimer timer{job::Config()};
  EXPECT_FALSE(timer.committed(1, 1, second(0)));
  EXPECT_TRUE(timer.committed(2, 1, second(100)));
  EXPECT_FALSE(timer.committed(3, 1, second(200)));
  timer.entered(1000);
  EXPECT_TRUE(timer.committed(4, 1, second(201)));
}

}  // namespace
}  // namespace teson::cluster

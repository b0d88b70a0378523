#include "teson/reliability/simulation.h"

#include <gtest/gtest.h>

#include "teson/reliability/comparison.h"

namespace teson::reliability {
namespace {

constexpr double day = 24;

Job job_of(int hosts, double percent, double days) {
  Job job{.hosts = hosts, .work = days * day};
  job.failures.rate = percent / 100;
  return job;
}

// 10 million hours of accelerators, 8 in a host: "Reduce ML training costs with Amazon SageMaker
// HyperPod", 10 April 2025.
Job published() {
  return job_of(256, 0.05, 10e6 / (8 * 256 * day));
}

Strategy usual(std::size_t index) {
  return usual_strategies(256).at(index);
}

TEST(Simulation, gives_the_published_figures_to_the_digit) {
  EXPECT_NEAR(hours_between_failures(job_of(512, 0.04, 1)), 4.88, 0.005);
  const double by_hand = expected_hours(published(), usual(0));
  const double hyperpod = expected_hours(published(), usual(1));
  EXPECT_NEAR(by_hand / day, 324.98, 0.005);
  EXPECT_NEAR(hyperpod / day, 220.81, 0.005);
  EXPECT_NEAR(100 * (by_hand - hyperpod) / by_hand, 32.05, 0.005);
  EXPECT_NEAR((by_hand - hyperpod) * 256 * 40, 25.6e6, 1);
}

TEST(Simulation, a_failure_stops_a_group_alone) {
  // 10 s for all and 15.7 min for 16 hosts of 256: 1.15 min for each failure.
  EXPECT_NEAR(expected_hours(published(), *parse_strategy("groups:waves=0", 256)) / day, 203.95,
              0.005);
  // With 128 waves the other 15 groups compute 9 instead of 8, which loses a ninth of that time.
  EXPECT_NEAR(expected_hours(published(), usual(2)) / day, 204.28, 0.005);
}

// 8 hosts fail 0.004 times in an hour of work, and each is missing for an hour.
void expect_hours_lost_per_failure(const std::string& parts, double lost) {
  Job job = job_of(8, 0.05, 3000);
  job.failures.at_rest = false;
  const auto strategy =
      parse_strategy("groups:group=1,detect=0s,replace=0s,resume=1h," + parts, job.hosts).value();
  const double expected = job.work * (1 + 0.004 * lost);
  EXPECT_NEAR(expected_hours(job, strategy), expected, 1e-6) << parts;
  const Outcome outcome = simulate(job, strategy, 1);
  EXPECT_NEAR(outcome.hours, expected, 2 * outcome.error + 1e-6) << parts;
}

TEST(Simulation, a_checkpoint_costs_its_stall_and_counts_only_once_it_is_written) {
  const Job job = job_of(8, 0.05, 3000);
  const auto strategy =
      parse_strategy("hyperpod:detect=0s,replace=0s,resume=1s,checkpoint=1h,stall=6m,write=15m", 8);
  const Outcome outcome = simulate(job, strategy.value(), 1);
  EXPECT_NEAR(outcome.still / (job.work + outcome.again), 0.1, 1e-4);
  // Each failure repeats half an interval and one write.
  EXPECT_NEAR(outcome.again / (0.004 * outcome.hours), 0.75, 0.02);
}

TEST(Simulation, survivors_compute_whole_waves) {
  expect_hours_lost_per_failure("waves=8", 1 - 1.0 / 2);
  expect_hours_lost_per_failure("waves=64", 1 - 8.0 / 10);
  expect_hours_lost_per_failure("waves=63", 1 - 8.0 / 9);
  expect_hours_lost_per_failure("waves=0", 1.0 / 8);
}

TEST(Simulation, survivors_pause_for_the_state_only_if_the_link_has_nothing_to_spare) {
  expect_hours_lost_per_failure("waves=8,transfer=30m,load=50", (1 + 1) / 2.0);
  expect_hours_lost_per_failure("waves=8,transfer=30m,load=100", 1 / 2.0 + 0.5);
  const auto still = [](const char* text) {
    return simulate(job_of(8, 0.05, 300), parse_strategy(text, 8).value(), 1).still;
  };
  EXPECT_EQ(still("groups:detect=0s,transfer=30m,load=50"), 0);
  EXPECT_GT(still("groups:detect=0s,transfer=30m,load=100"), 10);
}

TEST(Simulation, agrees_with_the_closed_form_where_that_leaves_things_out) {
  Job job = published();
  job.failures.at_rest = false;
  for (Strategy strategy : usual_strategies(job.hosts)) {
    strategy.checkpoint = 0;
    const Outcome outcome = simulate(job, strategy, 1);
    EXPECT_NEAR(outcome.hours, expected_hours(job, strategy), 2 * outcome.error) << strategy.name;
    EXPECT_LT(outcome.error / outcome.hours, 0.005) << strategy.name;
    EXPECT_EQ(outcome.again, 0);
  }
}

TEST(Simulation, agrees_with_daly_where_failures_come_at_any_time) {
  // Daly, Future Generation Computer Systems 22 (2006), with checkpoints that cost
  // nothing: M / t * exp(D / M) * (exp(t / M) - 1), for t = 1 h and t = 3 h.
  const double factors[2][2] = {{1.939, 2.215}, {1.162, 1.328}};
  for (const std::size_t index : {0, 1}) {
    for (const std::size_t column : {0, 1}) {
      Strategy strategy = usual(index);
      strategy.checkpoint = column == 0 ? 1 : 3;
      const Outcome outcome = simulate(published(), strategy, 1);
      ASSERT_TRUE(outcome.done);
      EXPECT_NEAR(outcome.hours / published().work, factors[index][column],
                  2 * outcome.error / published().work)
          << strategy.name << " " << strategy.checkpoint;
    }
  }
}

TEST(Simulation, says_where_all_of_the_time_went) {
  for (const Strategy& strategy : usual_strategies(256)) {
    const Job job = published();
    const Outcome outcome = simulate(job, strategy, 2);
    EXPECT_NEAR(outcome.hours, job.work + outcome.still + outcome.again + outcome.fewer, 1e-6);
    EXPECT_DOUBLE_EQ(outcome.useful, job.work / outcome.hours);
  }
}

TEST(Simulation, without_a_spare_the_job_waits_for_the_repair) {
  Job job = published();
  job.failures.at_rest = false;
  Strategy strategy{.checkpoint = 0, .spares = 0, .repair = 5};
  const Outcome outcome = simulate(job, strategy, 1);
  EXPECT_NEAR(outcome.hours, job.work * (1 + 0.128 * 5), 2 * outcome.error);
  strategy.spares = 1000;
  EXPECT_NEAR(simulate(job, strategy, 1).hours, job.work, 1e-6);
}

TEST(Simulation, hosts_that_fail_at_one_blow_stop_the_job_once) {
  Job job = published();
  job.failures.at_rest = false;
  job.failures.burst = 4;
  const Strategy strategy{.detect = 1, .checkpoint = 0};
  const Outcome outcome = simulate(job, strategy, 1);
  EXPECT_NEAR(outcome.hours, job.work * (1 + 0.128 / 4), 2 * outcome.error);
}

TEST(Simulation, a_failure_that_is_foreseen_costs_nothing_while_a_machine_stands_by) {
  Job job = published();
  job.failures.at_rest = false;
  // Of each failure that comes, a group of 16 hosts misses an hour.
  Strategy strategy{.resume = 1, .group = 16, .foreseen = 75};
  const Outcome some = simulate(job, strategy, 1);
  EXPECT_NEAR(some.hours, job.work * (1 + 0.25 * 0.128 / 16), 2 * some.error);
  strategy.foreseen = 100;
  EXPECT_NEAR(simulate(job, strategy, 1).hours, job.work, 1e-6);
  strategy.group.reset();
  const Outcome alone = simulate(job, strategy, 1);
  EXPECT_GT(alone.hours, job.work * 1.1) << "nobody else has the state";
  strategy = {.resume = 1, .group = 16, .spares = 0, .repair = 5, .foreseen = 100};
  EXPECT_GT(simulate(job, strategy, 1).hours, job.work * 1.01) << "there is nowhere to go";
}

TEST(Simulation, how_lifetimes_are_spread_does_not_change_how_many_hosts_fail) {
  Job job = published();
  const Strategy strategy{.detect = 1, .checkpoint = 0};
  job.failures.at_rest = false;
  for (const double shape : {0.5, 2.0}) {
    job.failures.shape = shape;
    const Outcome outcome = simulate(job, strategy, 1);
    EXPECT_NEAR(outcome.hours, job.work * 1.128, 2 * outcome.error) << shape;
  }
}

TEST(Simulation, a_job_that_gets_nowhere_is_given_up) {
  const Outcome outcome = simulate(job_of(12'500, 0.05, 100), usual(0), 1);
  EXPECT_FALSE(outcome.done);
  EXPECT_LT(outcome.useful, 0.01);
  EXPECT_GE(outcome.hours, 500 * day);
}

TEST(Simulation, is_the_same_for_the_same_seed) {
  const double hours = simulate(published(), usual(0), 7).hours;
  EXPECT_EQ(simulate(published(), usual(0), 7).hours, hours);
  EXPECT_NE(simulate(published(), usual(0), 8).hours, hours);
}

TEST(Comparison, names_what_is_saved_against_the_first) {
  const Table table = compare_by_formula(published(), usual_strategies(256), 40, 1);
  ASSERT_EQ(table.size(), 4U);
  EXPECT_EQ(table[1].front(), "by-hand");
  EXPECT_EQ(table[1][1], "324.98");
  EXPECT_EQ(table[1].back(), "");
  EXPECT_EQ(table[2].back(), "32.05 %, 25.6 M$");
}

TEST(Comparison, looks_at_smaller_and_larger_clusters) {
  const UsefulBySize sizes = useful_by_size(job_of(40, 0.05, 30), {usual(0)}, 1);
  EXPECT_EQ(sizes.hosts, (std::vector<int>{2, 5, 10, 20, 40, 80, 160}));
  ASSERT_EQ(sizes.useful.size(), 1U);
  EXPECT_GT(sizes.useful[0].front(), 0.98);
  EXPECT_LT(sizes.useful[0].back(), 0.75);
}

TEST(Strategies, are_changed_by_name) {
  const auto strategy = parse_strategy("groups:spares=4,replace=30s,group=8", 256);
  ASSERT_TRUE(strategy) << strategy.error().message;
  EXPECT_EQ(strategy->name, "groups:spares=4,replace=30s,group=8");
  EXPECT_EQ(strategy->spares, 4);
  EXPECT_EQ(strategy->group, 8);
  EXPECT_DOUBLE_EQ(strategy->replace, 30.0 / 3600);
  EXPECT_DOUBLE_EQ(strategy->resume, 47.0 / 3600);
}

TEST(Strategies, of_which_a_part_is_wrong_are_refused_by_name) {
  const auto refused = [](const char* text) { return parse_strategy(text, 16).error().message; };
  EXPECT_EQ(refused("magic"),
            "--strategy magic: expected by-hand, hyperpod or groups, then a colon");
  EXPECT_EQ(refused("groups:spare=1"),
            "--strategy groups:spare=1: unknown part \"spare\"; the nearest is spares");
  EXPECT_EQ(refused("by-hand:replace=4"),
            "--strategy by-hand:replace=4: replace: expected a time such as 90s, 15m or 4h, found "
            "\"4\"");
  EXPECT_EQ(refused("groups:group=17"),
            "--strategy groups:group=17: group: the job has only 16 hosts");
  EXPECT_EQ(refused("groups:waves=15"),
            "--strategy groups:waves=15: waves: expected at least one for each of 16 groups");
  EXPECT_EQ(refused("groups:foreseen=101"),
            "--strategy groups:foreseen=101: foreseen: expected a whole number from 0 to 100, "
            "found \"101\"");
  EXPECT_EQ(refused("groups:group=0"),
            "--strategy groups:group=0: group: expected a whole number from 1 to 100000, found "
            "\"0\"");
}

}  // namespace
}  // namespace teson::reliability

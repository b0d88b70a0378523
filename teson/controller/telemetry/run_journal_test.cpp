#include "teson/controller/telemetry/run_journal.h"

#include <sstream>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_clock.h"
#include "teson/base/test_folder.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::Not;

// Two replicas, two lanes of one sample each; what people are told is in `told()`.
class Journal : public testing::Test {
 protected:
  Journal() {
    config.train.steps = 10;
    config.batch = {.lanes = 2, .microbatches = 1, .sequences = 1, .sequence_length = 5};
    clock.advance(1h);
    open();
  }

  void open() {
    testing::internal::CaptureStderr();
    auto opened = RunJournal::open(paths, config, faults);
    ASSERT_TRUE(opened) << opened.error().message;
    journal = std::move(*opened);
    journal->epoch_started(1, {0, 1}, 0, now());
  }
  /// Since the last time, without the lines of progress.
  std::string told() {
    std::istringstream lines(testing::internal::GetCapturedStderr());
    testing::internal::CaptureStderr();
    std::string text;
    for (std::string line; std::getline(lines, line);) {
      if (!line.starts_with("step ")) text += line + "\n";
    }
    return text;
  }
  /// Both replicas tell of a step, as they do; a tenth of a second after the one before.
  void commit(std::int64_t step, std::uint64_t incarnation = 1) {
    clock.advance(100ms);
    for (int replica = 0; replica < 2; ++replica) {
      job::StepReport report;
      report.replica = replica;
      report.committed = now();
      report.incarnation = incarnation;
      report.step = {.step = step, .loss = 10.0 / static_cast<double>(step), .tokens = 10 * step};
      report.ledger = {.step = step, .epoch = 1, .lanes = {{0, 0, 1, 0}, {1, 1, 1, 0}}};
      journal->committed(report);
    }
  }
  job::Summary finish() {
    job::Summary summary;
    const auto written = journal->finish({.kind = job::EndKind::stopped}, summary);
    EXPECT_TRUE(written);
    return summary;
  }
  ~Journal() override { (void)testing::internal::GetCapturedStderr(); }

  const TestFolder folder;
  const job::RunPaths paths{folder.path()};
  job::Config config;
  job::FaultPlan faults;
  TestClock clock;
  std::unique_ptr<RunJournal> journal;
};

TEST_F(Journal, a_death_is_told_of_once_and_with_its_cause) {
  commit(1);
  journal->lost(1, now());  // the lighthouse is the first to know
  clock.advance(5ms);
  journal->tick();
  EXPECT_EQ(told(), "");
  journal->died(1, "SIGKILL", now());
  journal->died(1, "link_lost", now());
  EXPECT_EQ(told(), "replica 1 failed after step 1: SIGKILL\n");
}

TEST_F(Journal, a_lost_connection_is_told_of_soon_where_no_exit_follows) {
  commit(1);
  journal->lost(1, now());
  ASSERT_TRUE(journal->next_tick());
  clock.advance(*journal->next_tick() - now());
  journal->tick();
  EXPECT_EQ(told(), "replica 1 failed after step 1: its connection ended\n");
}

TEST_F(Journal, a_replacement_is_back_with_its_first_step) {
  journal->spawned(1, now());
  commit(1);
  EXPECT_THAT(told(), Not(HasSubstr("is back"))) << "the first process replaces nobody";
  journal->died(1, "SIGSEGV", now());
  journal->spawned(1, now());
  commit(2);
  EXPECT_THAT(told(), HasSubstr("replica 1 is back at step 2\n"));
}

TEST_F(Journal, throughput_counts_all_attempts_at_a_step_in_which_a_replica_joins) {
  // A step of 10 tokens is reported every 500 ms. Replicas join during the first and the third.
  const job::StepRecord reported[] = {
      {.step = 1, .tokens = 10, .tokens_per_s = 100, .seconds = 0.1, .epoch = 2},
      {.step = 2, .tokens = 20, .tokens_per_s = 25, .seconds = 0.4, .epoch = 2},
      {.step = 3, .tokens = 30, .tokens_per_s = 200, .seconds = 0.05, .epoch = 3}};
  for (const auto& step : reported) {
    clock.advance(500ms);
    journal->committed({.committed = now(), .incarnation = 1, .step = step});
  }
  const auto steps = job::read_step_records(paths.metrics()).value();
  ASSERT_EQ(steps.size(), 3U);
  EXPECT_DOUBLE_EQ(steps[0].tokens_per_s, 20);
  EXPECT_DOUBLE_EQ(steps[1].tokens_per_s, 25) << "an undisturbed step keeps the worker's timing";
  EXPECT_DOUBLE_EQ(steps[2].tokens_per_s, 20);
  EXPECT_DOUBLE_EQ(steps[2].seconds, 0.5);
}

TEST_F(Journal, a_checkpoint_that_was_asked_for_is_told_of_and_no_other) {
  commit(3);
  journal->checkpoint({.step = 3, .written = true, .text = "a"});
  journal->checkpoint_wanted();
  journal->checkpoint({.step = 3, .written = true, .text = "b"});
  journal->checkpoint({.step = 4, .written = true, .text = "c"});
  journal->checkpoint({.step = 5, .written = true, .text = "d"});
  EXPECT_EQ(told(), "checkpoint of step 4: c\n");
}

TEST_F(Journal, the_console_shows_what_happens_to_hosts_but_not_every_event) {
  using reliability::Action;
  journal->placed("n1", {0, 1});
  journal->evidence("n1", std::nullopt, "a GPU is gone");
  journal->evidence("n1", 1, "no progress\n#0 a frame");
  journal->slow({.replica = 1, .ratio = 2, .phase = "compute"}, "n1");
  journal->decided(1, "n1", {Action::stay, "there is no hot spare"});
  journal->decided(1, "n1", {Action::move, ""});
  journal->acted(1, "n2", Action::move);
  journal->acted(0, "n1", Action::start_again);
  journal->resized(3);
  journal->added(2, "n3");
  journal->drained("n1", true);
  journal->left(0, "n1", 7);
  journal->drained("n1", false);
  journal->checkpoint({.step = 7, .written = false, .text = "the disk is full"});
  EXPECT_EQ(told(),
            "host 'n1' is unhealthy: a GPU is gone\n"
            "replica 1 hangs: no progress; events.jsonl has its stack\n"
            "replica 1 on 'n1' is slow: its steps take 2.0 times as long as those of the others, "
            "most of it in phase compute\n"
            "replica 1 stays on 'n1': there is no hot spare\n"
            "replica 1 moves to 'n2'\n"
            "scaled to 3 replicas\n"
            "replica 2 is starting on 'n3'\n"
            "host 'n1' is draining\n"
            "replica 0 left 'n1' after step 7\n"
            "host 'n1' may be used again\n"
            "teson: no checkpoint of step 7: the disk is full\n");
}

TEST_F(Journal, sums_up_the_history_that_counts) {
  for (std::int64_t step = 1; step <= 5; ++step)
    commit(step);
  journal->evaluated(5, 2.5);
  // All died; the newest checkpoint was of step 2.
  journal->died(0, "SIGKILL", now());
  for (std::int64_t step = 3; step <= 4; ++step)
    commit(step, 2);
  const auto summary = finish();
  EXPECT_EQ(summary.steps, 4);
  EXPECT_EQ(summary.steps_planned, 10);
  EXPECT_EQ(summary.steps_lost, 3);
  EXPECT_EQ(summary.tokens, 40);
  EXPECT_EQ(summary.loss_first, 10.0);
  EXPECT_EQ(summary.loss_last, 2.5);
  EXPECT_EQ(summary.val_loss, std::nullopt) << "that of step 5 is of the lost history";
  EXPECT_EQ(summary.samples_planned, 8);
  EXPECT_EQ(summary.samples_used, 8);
  EXPECT_EQ(summary.failures_total, 1);
  EXPECT_EQ(job::read_summary(paths.summary())->steps, 4);
}

TEST_F(Journal, a_later_session_counts_the_failures_and_losses_of_the_run) {
  for (std::int64_t step = 1; step <= 3; ++step)
    commit(step);
  journal->died(0, "SIGKILL", now());
  finish();
  (void)told();
  journal.reset();
  (void)testing::internal::GetCapturedStderr();
  open();
  EXPECT_EQ(journal->committed_before(), 3);
  commit(2, 2);
  const auto summary = finish();
  EXPECT_EQ(summary.steps, 2);
  EXPECT_EQ(summary.steps_lost, 2) << "steps 2 and 3 of the session before";
  EXPECT_EQ(summary.failures_total, 1);
  EXPECT_TRUE(summary.failures.empty()) << "none in this session";
}

TEST_F(Journal, an_elastic_run_warns_of_missing_steps_but_not_of_dropped_lanes) {
  config.train.mode = job::Mode::elastic;
  config.batch.lanes = 3;  // of which the replicas report two
  for (std::int64_t step = 1; step <= 3; ++step)
    commit(step);
  finish();
  EXPECT_EQ(told(), "");
  journal.reset();
  (void)testing::internal::GetCapturedStderr();
  // The reports of steps 4 and 5 died with that controller, but the checkpoint of step 5 did not.
  open();
  commit(6, 2);
  finish();
  EXPECT_EQ(told(), "teson: the ledger accounts for 8 of 18 samples: steps are missing\n");
}

TEST_F(Journal, a_run_whose_last_reports_are_lost_says_so_and_completes_at_its_last_step) {
  for (std::int64_t step = 1; step <= 8; ++step)
    commit(step);
  job::Summary summary;
  ASSERT_TRUE(journal->finish({.kind = job::EndKind::completed, .step = 10}, summary));
  EXPECT_EQ(summary.steps, 10);
  EXPECT_THAT(told(), HasSubstr("the ledger accounts for 16 of 20 samples: steps 9 to 10"));
}

TEST_F(Journal, reports_that_arrive_in_a_burst_do_not_inflate_the_live_rate) {
  for (std::int64_t step = 1; step <= 9; ++step) {
    clock.advance(step == 9 ? 2s : 1us);
    job::StepReport report;
    report.committed = now();
    report.incarnation = 1;
    report.step = {.step = step, .tokens = 10 * step, .seconds = 2, .epoch = 1};
    journal->committed(report);
  }
  clock.advance(1min);
  journal->tick();
  EXPECT_THAT(testing::internal::GetCapturedStderr(), HasSubstr(" 5 tok/s"));
  testing::internal::CaptureStderr();
}

}  // namespace
}  // namespace teson::controller

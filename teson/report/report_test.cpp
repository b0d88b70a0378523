#include <cmath>
#include <fstream>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/enum_name.h"
#include "teson/base/test_folder.h"
#include "teson/job/config.h"
#include "teson/job/event_fields.h"
#include "teson/job/records.h"
#include "teson/job/summary.h"
#include "teson/report/curve.h"
#include "teson/report/page.h"
#include "teson/report/prometheus.h"
#include "teson/report/timeline.h"

namespace teson::report {
namespace {

using job::EventKind;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;
using testing::Pair;

TEST(Curve, few_steps_stay_as_they_are) {
  const Curve curve = thin_out({{1, 5}, {2, NAN}, {3, 4}}, 10);
  EXPECT_THAT(curve.steps, ElementsAre(1, 3));
  EXPECT_THAT(curve.mean, ElementsAre(5, 4));
  EXPECT_EQ(curve.low, curve.high);
}

TEST(Curve, a_validation_before_the_first_step_is_a_point) {
  EXPECT_THAT(thin_out({{0, 5}}, 10).steps, ElementsAre(0));
}

TEST(Curve, a_single_peak_among_many_steps_is_kept) {
  std::vector<StepValue> values;
  for (std::int64_t step = 1; step <= 100'000; ++step)
    values.push_back({step, step == 77'777 ? 1000.0 : step == 5 ? -3.0 : 1.0});
  const Curve curve = thin_out(values, 1000);
  ASSERT_EQ(curve.steps.size(), 1000U);
  EXPECT_EQ(curve.steps[0], 100);
  EXPECT_EQ(curve.low[0], -3);
  EXPECT_DOUBLE_EQ(curve.mean[0], 0.96);
  EXPECT_EQ(curve.high[777], 1000);  // steps 77,701 to 77,800
  EXPECT_EQ(std::count(curve.high.begin(), curve.high.end(), 1.0), 999);
}

job::EventRecord event(double seconds, EventKind kind, std::string cause = "") {
  job::EventRecord record;
  record.kind = kind;
  record.wall_ns = static_cast<std::int64_t>(seconds * 1e9);
  record.cause = std::move(cause);
  job::classify_stored_event(record);
  return record;
}

job::EventRecord of_replica(job::EventRecord record, int replica, std::int64_t step) {
  record.replica = replica;
  record.step = step;
  return record;
}

// Two sessions of 20 s and 10 s, an hour apart; a worker is lost for 5 s.
std::vector<job::EventRecord> events() {
  auto recovered = of_replica(event(1020, EventKind::recovered, "SIGKILL"), 1, 7);
  recovered.detect_ms = 10;
  recovered.commit_ms = 1500;
  return {event(1000, EventKind::started, "new"),
          event(1002, EventKind::epoch, "replicas 0 1"),
          of_replica(event(1010, EventKind::failure, "its connection ended"), 1, 7),
          of_replica(event(1015, EventKind::rejoin), 1, 12),
          recovered,
          event(1020, EventKind::finished, "stopped"),
          event(4620, EventKind::started, "resumed"),
          event(4621, EventKind::epoch, "replicas 0 1"),
          event(4630, EventKind::finished, "completed")};
}

TEST(Timeline, leaves_out_the_pause_between_sessions) {
  const Timeline timeline = make_timeline(events());
  EXPECT_EQ(timeline.seconds(), 30);
  ASSERT_EQ(timeline.sessions.size(), 2U);
  EXPECT_EQ(timeline.sessions[1].begin, 20);
  EXPECT_EQ(timeline.sessions[1].training, 21);
  ASSERT_EQ(timeline.failures.size(), 1U);
  const auto& failure = timeline.failures.front();
  EXPECT_EQ(failure.cause, "SIGKILL");
  EXPECT_DOUBLE_EQ(failure.at, 10);
  EXPECT_DOUBLE_EQ(failure.back, 15);
  EXPECT_EQ(failure.commit_ms, 1500);
}

TEST(Timeline, the_time_until_a_rewind_is_no_part_of_a_session) {
  auto all = events();
  all.push_back(event(1e6, EventKind::rewound));
  EXPECT_EQ(make_timeline(all).seconds(), 30);
}

job::EventRecord on_host(job::EventRecord record, std::string host) {
  record.host = std::move(host);
  return record;
}

// Three machines for 20 s; the work of one that fails goes on after 6 s on a fourth.
std::vector<job::EventRecord> events_on_hosts() {
  return {event(1000, EventKind::started, "new"),
          event(1002, EventKind::epoch, "replicas 0 1 2"),
          on_host(event(1003, EventKind::placed, "replicas 0"), "n1"),
          on_host(event(1003, EventKind::placed, "replicas 1"), "n2"),
          on_host(event(1003, EventKind::placed, "replicas 2"), "n3"),
          of_replica(event(1010, EventKind::failure, "silent"), 1, 7),
          event(1011, EventKind::epoch, "replicas 0 2"),
          on_host(of_replica(event(1011, EventKind::decision, "replace"), 1, 7), "n2"),
          on_host(of_replica(event(1012, EventKind::action, "replace"), 1, 7), "n4"),
          event(1016, EventKind::epoch, "replicas 0 1 2"),
          event(1020, EventKind::finished, "completed")};
}

TEST(Timeline, says_how_many_replicas_trained_at_each_time) {
  const Timeline timeline = make_timeline(events_on_hosts());
  EXPECT_THAT(fewest_replicas(timeline, 10), ElementsAre(0, 0, 3, 3, 3, 2, 2, 2, 2, 3));
  EXPECT_THAT(fewest_replicas(make_timeline({event(0, EventKind::started)}), 10), IsEmpty());
  // The session that follows begins with nobody.
  EXPECT_THAT(fewest_replicas(make_timeline(events()), 6), ElementsAre(0, 2, 1, 1, 0, 2));
}

TEST(Timeline, names_the_machines_on_which_replicas_failed) {
  const Timeline timeline = make_timeline(events_on_hosts());
  EXPECT_EQ(timeline.sessions.at(0).hosts, 4);
  const FailureFigures figures = failure_figures(timeline, 3);
  EXPECT_THAT(figures.worst_hosts, ElementsAre(Pair("n2", 1)));
  EXPECT_DOUBLE_EQ(figures.for_host_hour.value(), 3600.0 / (4 * 20));
  EXPECT_EQ(failure_figures(make_timeline(events()), 2).for_host_hour, std::nullopt);
}

TEST(Timeline, failures_are_a_history_of_hosts) {
  const auto history = failure_history(make_timeline(events()), 2);
  EXPECT_EQ(history.hosts, 2);
  EXPECT_DOUBLE_EQ(history.hours * 3600, 30);
  ASSERT_EQ(history.failures.size(), 1U);
  EXPECT_EQ(history.failures[0].host, 1);
  EXPECT_DOUBLE_EQ(history.failures[0].hour * 3600, 10);
}

TEST(Timeline, says_how_often_replicas_failed_and_how_long_most_recoveries_took) {
  Timeline timeline{.sessions = {{0, 36'000, 10}}};
  for (int i = 1; i <= 10; ++i)
    timeline.failures.push_back(
        {.detect_ms = i == 1 ? std::optional(5.0) : std::nullopt, .commit_ms = 100.0 * i});
  const FailureFigures figures = failure_figures(timeline, 4);
  EXPECT_EQ(figures.seconds_between, 3600);
  // Of ten: 4.795 to 18.39 (Garwood, 1936).
  EXPECT_NEAR(figures.between.low, 36'000 / 18.39, 1);
  EXPECT_NEAR(figures.between.high, 36'000 / 4.795, 1);
  EXPECT_DOUBLE_EQ(figures.for_replica_hour, 0.25);
  EXPECT_EQ(figures.commit_ms.median, 500);
  EXPECT_EQ(figures.commit_ms.most, 900);
  EXPECT_EQ(figures.commit_ms.slowest, 1000);
  EXPECT_EQ(figures.detect_ms.most, 5);
  EXPECT_EQ(figures.rejoin_ms.median, std::nullopt);
  EXPECT_EQ(failure_figures(Timeline{.sessions = {{0, 36'000, 10}}}, 4).for_replica_hour, 0);
}

job::StepRecord step(std::int64_t number, double seconds, int replicas) {
  job::StepRecord record;
  record.step = number;
  record.loss = 5.0 / static_cast<double>(number);
  record.tokens = 100 * number;
  record.seconds = seconds;
  record.replicas = replicas;
  record.learning_rate = 1e-3;
  return record;
}

job::EventRecord at_step(double seconds, EventKind kind, std::int64_t step,
                         double stall_seconds = 0, std::string cause = "replicas 0") {
  job::EventRecord record = of_replica(event(seconds, kind, std::move(cause)), 0, step);
  record.stall_ms = 1000 * stall_seconds;
  return record;
}

void expect_parts(const Timeline& timeline, std::map<TimePart, double> expected) {
  double sum = 0;
  for (const auto& [part, seconds] : timeline.time.parts()) {
    EXPECT_NEAR(seconds, expected[part], 1e-6) << enum_name(part);
    sum += seconds;
  }
  EXPECT_NEAR(sum, timeline.seconds(), 1e-6);
}

// Steps take 2 s, and saves 3 s. Step 15 hangs for a minute, and the host is replaced after 100 s.
TEST(TimeAccount, counts_each_second_of_a_restart_once) {
  using enum EventKind;
  const Timeline timeline = make_timeline({
      event(0, started),
      at_step(10, epoch, 0),
      at_step(35, checkpoint, 10, 3),
      on_host(event(100, evidence, "Xid 79\nmore"), "n2"),
      at_step(101, failure, 14, 60),
      on_host(at_step(102, decision, 14), "n2"),
      event(102, warning, "replica 0 waits for another machine"),
      on_host(at_step(202, action, 14), "n3"),
      at_step(212, epoch, 10),
      at_step(219, rejoin, 11),  // with 5 s of compilation
      at_step(220, resumed, 10, 0, "weights match"),
      event(220, warning, "the resume differs: other data"),
      at_step(240, checkpoint, 20, 3),
      at_step(244, finished, 20, 7),
      event(9000, warning, "of the next session, before it has started"),
  });
  using enum TimePart;
  expect_parts(timeline, {{useful_steps, 40},
                          {startup, 10},
                          {checkpoints, 6},
                          {shutdown, 4},
                          {detection, 60},
                          {restarts, 16},
                          {waiting_for_hosts, 100},
                          {repeated_steps, 8}});
  EXPECT_NEAR(timeline.time.goodput().value(), 40.0 / 244, 1e-9);
  const Timeline::Failure& story = timeline.failures.at(0);
  EXPECT_EQ(story.evidence, "Xid 79");
  EXPECT_EQ(story.resume, "resumed from step 10 (weights match); the resume differs: other data");
  EXPECT_EQ(story.steps_lost, 4);
  EXPECT_NEAR(story.seconds_lost, 184, 1e-6);
}

// Two replicas take 1 s for a step, and one takes 2 s.
TEST(TimeAccount, a_survivor_loses_time_but_a_job_that_was_scaled_down_does_not) {
  using enum EventKind;
  const Timeline timeline = make_timeline({
      event(0, started),
      at_step(2, epoch, 0, 0, "replicas 0 1"),
      at_step(12.5, failure, 10, 0.5),
      at_step(13, epoch, 10, 0, "replicas 1"),
      at_step(16, failure, 11, 1),  // the replacement dies, which holds nobody up
      at_step(23, epoch, 15, 0, "replicas 0 1"),
      at_step(26, rejoin, 16),  // with 2 s to copy the state
      event(30, decision, "scale to 1"),
      at_step(30, epoch, 20),
      at_step(40, finished, 25),
  });
  using enum TimePart;
  expect_parts(
      timeline,
      {{useful_steps, 30}, {startup, 2}, {detection, 0.5}, {restarts, 2.5}, {fewer_replicas, 5}});
}

TEST(TimeAccount, a_killed_session_loses_the_steps_after_its_checkpoint) {
  using enum EventKind;
  const auto start_after_step_18 = [](double seconds) {
    job::EventRecord record = at_step(seconds, started, 0, seconds - 19);
    record.newest_step = 18;
    return record;
  };
  const Timeline timeline = make_timeline({
      event(0, started),
      at_step(1, epoch, 0),
      at_step(11, checkpoint, 10),
      on_host(start_after_step_18(100), "n2"),  // a takeover
      at_step(101, epoch, 10),                  // and it is killed again before a step
      start_after_step_18(200),
      at_step(201, epoch, 10),
      at_step(211, finished, 20),
  });
  using enum TimePart;
  expect_parts(
      timeline,
      {{useful_steps, 20}, {startup, 2}, {restarts, 1}, {detection, 81}, {repeated_steps, 8}});
  EXPECT_EQ(timeline.time.steps_lost(), 8);
  ASSERT_EQ(timeline.failures.size(), 1U);
  const Timeline::Failure& takeover = timeline.failures[0];
  EXPECT_EQ(takeover.cause, "the controller was lost; 'n2' took over");
  EXPECT_EQ(takeover.step, 18);
  EXPECT_EQ(takeover.steps_lost, 8);
  EXPECT_NEAR(takeover.seconds_lost, 81 + 1 + 8, 1e-6);
  EXPECT_EQ(timeline.restarts, 1);
}

TEST(TimeAccount, a_rollback_reaches_into_stopped_and_killed_sessions) {
  using enum EventKind;
  const Timeline timeline = make_timeline({
      event(0, started),
      at_step(1, epoch, 0),
      at_step(11, checkpoint, 10),
      event(100, started),
      at_step(101, epoch, 10),
      at_step(105, finished, 14),
      event(200, started),
      at_step(201, epoch, 5),
      at_step(216, finished, 20),
  });
  using enum TimePart;
  expect_parts(timeline, {{useful_steps, 20}, {startup, 3}, {repeated_steps, 9}});
}

// A replicated actor works for 40 s in all. It is idle for an hour before its failure, and for two
// hours after that, in which it answers calls for 10 s and takes no step.
TEST(TimeAccount, waiting_for_calls_is_not_lost) {
  using enum EventKind;
  const Timeline timeline = make_timeline({
      event(0, started),
      at_step(10, epoch, 0),
      at_step(140, waited, 0, 100),
      at_step(3740, waited, 0, 3600),
      at_step(3741, failure, 5, 3601),
      at_step(3750, epoch, 5),
      at_step(3750, rejoin, 5),
      at_step(10'960, waited, 0, 7200),
      at_step(10'961, finished, 5, 10'821),
  });
  using enum TimePart;
  expect_parts(timeline, {{useful_steps, 40},
                          {startup, 10},
                          {waiting_for_calls, 10'900},
                          {detection, 1},
                          {restarts, 9},
                          {shutdown, 1}});
  EXPECT_NEAR(timeline.time.goodput().value(), 40.0 / 61, 1e-9);
  EXPECT_NEAR(timeline.failures.at(0).seconds_lost, 10, 1e-6);
}

TEST(TimeAccount, a_run_without_steps_has_no_goodput) {
  const auto timeline =
      make_timeline({event(0, EventKind::started), event(9, EventKind::finished)});
  EXPECT_EQ(timeline.time.goodput(), std::nullopt);
}

struct FakeRun {
  explicit FakeRun(const TestFolder& folder, const std::string& name, std::int64_t steps,
                   const std::vector<std::string>& overrides = {}) {
    path = folder.path() / name;
    job::Config config = job::parse_config("", "test", overrides).value();
    config.run.name = name;
    folder.write(name + "/config.toml", job::to_toml(config));
    std::string lines;
    for (std::int64_t number = 1; number <= steps; ++number)
      lines += job::to_json(step(number, 0.123456789, 2)) + "\n";
    folder.write(name + "/metrics.jsonl", lines);
    lines.clear();
    for (const auto& each : events())
      lines += job::to_json(each) + "\n";
    folder.write(name + "/events.jsonl", lines);
  }
  std::filesystem::path path;
};

Result<std::string> page_of(const std::vector<std::filesystem::path>& runs) {
  return make_page(runs, [](const std::vector<std::string>& words) {
    return fmt::format("{}", fmt::join(words, "|"));
  });
}

TEST(Page, of_a_long_run_is_under_a_megabyte_and_asks_for_nothing) {
  const TestFolder folder;
  const auto page = page_of({FakeRun(folder, "long", 100'000).path});
  ASSERT_TRUE(page) << page.error().message;
  EXPECT_LT(page->size(), 1'000'000U);
  for (const char* request : {"src=", "href=", "@import", "url(", "fetch(", "XMLHttpRequest"})
    EXPECT_EQ(page->find(request), std::string::npos) << request;
}

TEST(Page, names_what_differs_and_no_text_of_a_run_becomes_part_of_the_page) {
  const TestFolder folder;
  const auto page = page_of(
      {FakeRun(folder, "one", 10).path,
       FakeRun(folder, "two", 10, {"train.seed=7", "train.generate_prompt=</script><b>"}).path});
  ASSERT_TRUE(page) << page.error().message;
  EXPECT_THAT(*page, HasSubstr(R"({"key":"train.seed","values":["1","7"]})"));
  EXPECT_EQ(page->find(R"("key":"batch.lanes")"), std::string::npos);
  EXPECT_EQ(page->find("</script><b>"), std::string::npos);
  EXPECT_THAT(*page, HasSubstr(R"(\u003c/script>\u003cb>)"));
}

TEST(Page, has_the_summarys_figures_unless_a_later_session_is_running) {
  const TestFolder folder;
  const FakeRun run(folder, "one", 40);
  const job::Summary summary{
      .steps = 30, .tokens = 3000, .loss_last = 0.25, .tokens_per_s = 16'249};
  ASSERT_TRUE(job::write_summary(summary, run.path / "summary.json"));
  EXPECT_THAT(
      page_of({run.path}).value(),
      HasSubstr(R"("loss":"0.2500","validation":"–","tokens":"3.00k","tokens_per_s":"16.2k")"));
  std::ofstream(run.path / "events.jsonl", std::ios::app)
      << job::to_json(event(5000, EventKind::started, "resumed")) << "\n";
  EXPECT_THAT(page_of({run.path}).value(),
              HasSubstr(R"("loss":"0.1250","validation":"–","tokens":"4.00k")"));
}

TEST(Page, gives_a_spike_its_replay_command) {
  const TestFolder folder;
  const FakeRun run(folder, "one", 100);
  job::StepRecord spike = step(77, 1, 2);
  spike.loss = 3;
  std::ofstream(run.path / "metrics.jsonl", std::ios::app) << job::to_json(spike) << "\n";
  const std::string page = page_of({run.path}).value();
  EXPECT_THAT(page, HasSubstr(R"("spikes":{"total":1,)"));
  EXPECT_THAT(page, HasSubstr(fmt::format("teson|replay|{}|--step|77", run.path.string())));
}

TEST(Prometheus, reads_the_newest_step_and_counts_failures_by_cause) {
  const TestFolder folder;
  const FakeRun run(folder, "one", 1000);
  std::ofstream(run.path / "metrics.jsonl", std::ios::app) << "{\"step\":1001,";
  job::EventRecord sick = event(4626, EventKind::evidence, "the GPU is gone");
  sick.host = "node\"7";
  std::ofstream(run.path / "events.jsonl", std::ios::app) << job::to_json(sick) << "\n";
  for (const char* cause : {"exception: lane 3 at step 7", "exception: lane 1 at step 9"}) {
    std::ofstream(run.path / "events.jsonl", std::ios::app)
        << job::to_json(event(4627, EventKind::failure, cause)) << "\n";
  }
  const auto text = prometheus_text(run.path);
  ASSERT_TRUE(text) << text.error().message;
  const std::string labels =
      "{run=\"one\",folder=\"" + std::filesystem::canonical(run.path).string() + "\"";
  EXPECT_THAT(*text, HasSubstr("# TYPE teson_step gauge\nteson_step" + labels + "} 1000\n"));
  EXPECT_THAT(*text, HasSubstr("\nteson_loss" + labels + "} 0.005\n"));
  const std::string failures = "\nteson_failures_total" + labels;
  EXPECT_THAT(*text, HasSubstr(failures + ",cause=\"its connection ended\"} 1\n"));
  EXPECT_THAT(*text, HasSubstr(failures + ",cause=\"exception: lane 3 at step 7\"} 1\n"));
  const std::string kinds = "\nteson_failures_by_kind_total" + labels;
  EXPECT_THAT(*text, HasSubstr(kinds + ",kind=\"other\"} 2\n"));
  EXPECT_THAT(*text, HasSubstr(kinds + ",kind=\"SIGBUS\"} 0\n"));
  EXPECT_THAT(*text, HasSubstr("\nteson_sick_machine" + labels + ",host=\"node\\\"7\"} 1\n"));
}

TEST(Timeline, the_newest_checkpoint_is_not_one_that_a_rollback_has_left) {
  const SavedStep saved =
      newest_checkpoint({{.kind = EventKind::checkpoint, .wall_ns = 5'000'000'000, .step = 10},
                         {.kind = EventKind::checkpoint, .wall_ns = 6'000'000'000, .step = 20},
                         {.kind = EventKind::resumed, .wall_ns = 7'000'000'000, .step = 10}});
  EXPECT_EQ(saved.step, 10);
  EXPECT_EQ(saved.seconds, 5);
}

TEST(Timeline, a_snapshot_is_not_called_a_checkpoint) {
  std::vector<job::EventRecord> events = {
      {.kind = EventKind::checkpoint, .step = 10},
      {.kind = EventKind::checkpoint, .step = 15, .is_snapshot = true}};
  EXPECT_EQ(newest_checkpoint(events).kind, "snapshot");
  events.push_back({.kind = EventKind::resumed, .step = 10});
  EXPECT_EQ(newest_checkpoint(events).kind, "checkpoint");
}

TEST(Page, a_folder_that_is_no_runs_is_refused) {
  const TestFolder folder;
  EXPECT_THAT(page_of({folder.path()}).error().message, HasSubstr("not the folder of a run"));
}

TEST(NewestCheckpoint, a_snapshot_counts_until_the_script_has_ended) {
  using enum job::EventKind;
  std::vector<job::EventRecord> events{{.kind = checkpoint, .step = 5},
                                       {.kind = checkpoint, .step = 8, .is_snapshot = true},
                                       {.kind = resumed, .step = 8}};
  EXPECT_EQ(newest_checkpoint(events).step, 8);
  events.push_back({.kind = finished, .step = 9, .cause = "completed"});
  EXPECT_EQ(newest_checkpoint(events).step, 5);
}

}  // namespace
}  // namespace teson::report
